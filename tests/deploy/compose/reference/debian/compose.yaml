name: debian

x-image: &image
  build: .
  stop_grace_period: 1s

x-listed: &listed
  <<: *image
  command: [sh, -c, "python3 -B /mounted/list.py /run/service && exec sleep infinity"]
  healthcheck:
    test: test -e /run/check || python3 -B /mounted/list.py /run/check
    interval: 2s
    timeout: 5m
    retries: 100
  tmpfs: ["/run:mode=1777"]
  volumes:
    - ./mounted:/mounted:ro
    - ./mounted/equal:/single:ro
    - ./writable:/writable
    - data:/built/seed
  configs: [settings]

services:
  root: *listed
  user:
    <<: *listed
    user: app
  terminal:
    <<: *listed
    tty: true
  mail:
    <<: *image
    command: [supervisord, --nodaemon, -c, /etc/supervisor/supervisord.conf]
    volumes: ["./programs.conf:/etc/supervisor/conf.d/programs.conf:ro"]
  locked:
    <<: *image
    command: [sleep, infinity]
    user: app
    security_opt: [no-new-privileges]

volumes:
  data:

configs:
  settings: { file: mounted/same }
