# The other forms of the keys in compose.yaml, which includes this file.
x-base: &base
  build: { context: ., target: base }
  stop_grace_period: 500ms
x-settings: &settings
  build: { context: ., target: settings, args: [FLAVOUR=compose] }
  stop_grace_period: 0m1s

services:
  image-forms:
    <<: *base
    build: { context: ., target: forms }
    entrypoint:
    command:
    user: ""
    healthcheck: { interval: 1s }
    env_file: conf/forms.env
    environment: { UNSET: , SUBSTITUTED: , EMPTY: "", NUMBER: 1.5, SINGLE: "@{lithos:name}" }
  no-command:
    <<: *settings
    command: []
    user: "1000"
    group_add: [29]
    working_dir: /srv/app/../other/
    hostname: rabbit.example.test
    healthcheck: { test: [NONE] }
  empty-command:
    <<: *settings
    command: ""
    user: app:audio
    environment: [PATH=/bin:/elsewhere, HOSTNAME=other, TERM=vt100, dotted.name-1=true]
  no-entrypoint:
    <<: *base
    build: { context: ., target: forms }
    entrypoint: []
    command: [../../../bin/observe, checks, unchecked, "@{x}", "", "7"]
    user: "1000:0"
    healthcheck: { disable: true }
    network_mode: service:private
    environment: { PEER: "127.0.0.1:7310" }
  empty-entrypoint:
    <<: *settings
    entrypoint: ""
    command: observe checks
    user: "4321"
    network_mode: none
    environment: { FROM_FILE: for the check, PEER: named }
    healthcheck: { test: [CMD, record-check, "$$FROM_FILE"], interval: 1000ms, timeout: 1m30s, retries: "50" }
  mounted-program:
    <<: *settings
    entrypoint: mounted checks 'from the entrypoint'
    command: [and, the command]
    user: ":staff"
    volumes: ["./bin/observe:/opt/bin/mounted:ro"]
    healthcheck: { test: [CMD-SHELL, "record-check $$FROM_IMAGE"], interval: 1s, start_period: 0s }

  limited-forms:
    extends: { file: compose.yaml, service: limited-by-quota }
    cap_drop: [chown, CAP_FOWNER]
    cap_add: [net_raw]
    ulimits: { nofile: 1500, core: 0, stack: { soft: 4194304, hard: -1 } }
    mem_limit: 0.125GB
    pids_limit: "88"
    shm_size: 4194304
    sysctls: [net.core.somaxconn=777, "net.ipv4.ip_local_port_range=20000 30000", kernel.shmmax=12345678]
    extra_hosts: { fixed.test: 192.0.2.7, six.test: "2001:db8::7", twice.test: [192.0.2.8, 192.0.2.9] }
    dns: 127.0.0.53
    dns_search: .
    tmpfs: /run
    restart: on-failure:3
    depends_on: { inactive: { condition: service_started, required: false } }

  file-forms:
    <<: *base
    command: [observe, file_forms]
    user: app
    volumes:
      - { type: volume, source: seeded, target: /whole }
      - { type: volume, source: seeded, target: /part, read_only: true, volume: { subpath: part } }
      - renamed:/home/app/:rw
      - not-copied:/www:nocopy
      - { type: volume, target: /owned }
      - ./conf:/conf:ro,z
      - ./conf/../site/index.txt:/conf-file:cached
      - { type: bind, source: ./created, target: /created, bind: { create_host_path: true } }
      - { type: tmpfs, target: /mode-tmpfs, tmpfs: { size: 1m, mode: 0o1770 } }
      - { type: tmpfs, target: /read-only-tmpfs, read_only: true }
    tmpfs: ["/owned-tmpfs:uid=1000,gid=50,mode=0700,size=64k", "/exec-tmpfs:rw,exec", /plain-tmpfs, /hidden]
    secrets:
      - token
      - { source: password, target: /etc/absolute/password }
      - { source: token, target: nested/token, uid: "1000", mode: 0o400 }
    configs:
      - { source: from-variable, target: /etc/variable.conf, uid: "1000", gid: "1000", mode: 0o550 }
      - { source: plain, target: /etc/group-of-files/plain.conf }
      - empty
    depends_on: { files: { condition: service_started, restart: true } }

volumes:
  renamed: { name: another-name }
  not-copied: { driver: local }
configs:
  empty: { file: conf/empty }
