# Every service that runs `observe` prints what it sees. After a change here, run `make record-docker`.
name: reference
include: [forms.yaml]

x-base: &base
  build: { context: ., target: base }
  stop_grace_period: 1s
x-settings: &settings
  build: { context: ., dockerfile: Dockerfile, target: settings, args: { FLAVOUR: compose } }
  stop_grace_period: 1s

services:
  # Processes
  defaults: *base
  image:
    <<: *settings
    image: reference-settings
  shell-form:
    <<: *base
    build: { context: ., target: shell-form }
  new-entrypoint:
    <<: *settings
    entrypoint: [observe, process, own]
    user: "4321:29"
    working_dir: /not/in/the/image
    group_add: [staff, "777"]
    environment: [OVERRIDDEN=list, EMPTY=, UNSET, SUBSTITUTED, "SPACES=  two  "]
    init: false
  new-command:
    image: reference-settings # built for the service above
    pull_policy: never
    stop_grace_period: 1s
    command: one "two words" 'it''s' $$LITERAL ${SUBSTITUTED} ""
    user: root
    env_file: [conf/app.env, { path: conf/missing.env, required: false }]
    environment: { OVERRIDDEN: mapping, NUMBER: 7, DOLLAR: "$$HOME", MULTILINE: "a\nb\n", HOME: /elsewhere }
    hostname: rabbit
    init: true
  inactive:
    <<: *base
    profiles: [never]
  limited:
    <<: *base
    command: [observe, limits]
    read_only: true
    cap_drop: [ALL]
    cap_add: [NET_BIND_SERVICE, CAP_CHOWN]
    ulimits: { nproc: 3000, nofile: { soft: 1100, hard: 2200 } }
    mem_limit: 96m
    cpus: 0.75
    cpu_shares: 512
    pids_limit: 99
    shm_size: 3m
    sysctls: { net.core.somaxconn: 777, net.ipv4.tcp_keepalive_time: 123 }
    security_opt: ["no-new-privileges:true", "label=disable"]
  limited-by-deploy:
    <<: *base
    command: [observe, limits]
    cap_drop: [NET_RAW]
    deploy:
      resources:
        limits: { memory: 128M, cpus: "1.5", pids: 77 }
        reservations: { memory: 8M, cpus: "0.01" }
  limited-by-quota:
    <<: *base
    command: [observe, limits]
    cpu_quota: 40000
    cpu_period: 50000
    mem_reservation: 8m

  # Files
  files:
    <<: *base
    command: [observe, files]
    volumes:
      - seeded:/seeded
      - seeded:/seeded-again:ro
      - { type: volume, source: empty, target: /nocopy, volume: { nocopy: true } }
      - config:/config
      - ./site:/hidden:ro
      - ./conf/app.conf:/etc/app.conf:ro
      - { type: bind, source: ./conf/app.conf, target: /new/directory/app.conf, read_only: true }
      - ./data:/data
      - ./data/inner:/inner
      - { type: tmpfs, target: /long-tmpfs, tmpfs: { size: 2097152 } }
    tmpfs: [/short-tmpfs, "/sized-tmpfs:size=5m,mode=750"]
    secrets: [password, { source: token, target: renamed, uid: "1000", gid: "50", mode: 0440 }]
    configs: [plain, { source: inline, target: /etc/inline.conf }]

  # Network
  server:
    <<: *base
    command: sh -c 'httpd -p 7311 -h /www; exec httpd -f -p 7310 -h /www'
    expose: [7310]
    deploy: { mode: replicated, replicas: 2 }
    networks: { front: { aliases: [alias] }, back: }
  private:
    <<: *base
    command: httpd -f -p 7310 -h /www
    networks: [back]
  named:
    <<: *base
    command: sh -c 'httpd -p 81 -h /www; exec httpd -f -p 80 -h /www'
    container_name: container-name
    scale: 1
    ports:
      - "18080:80"
      - { target: 80, published: "18081", host_ip: 127.0.0.1 }
      - 18082-18083:80-81/tcp
      - 127.0.0.1:18084:81
      - 18085-18086:80
      - { name: web, target: "81", published: 18087, protocol: tcp, mode: host, app_protocol: http }
      - 18088:80/udp
      - 81
    expose: ["90-91", 92/udp]
    networks: [front]
  client:
    <<: *base
    command: [observe, network]
    links: ["named:linked"]
    extra_hosts: ["fixed.test:192.0.2.7", "host.docker.internal:host-gateway", "equals.test=[::1]"]
    depends_on: [server, private]
    networks: [front]
  internal:
    <<: *base
    command: [observe, internal]
    links: [private]
    dns: [127.0.0.53]
    dns_search: [search.test]
    networks: [back]

  # Life cycle
  database:
    <<: *base
    build: { context: ., target: database }
    restart: always
  checked:
    <<: *base
    command: sh -c 'sleep 2; httpd -p 6379 -h /www; touch /tmp/ready; exec sleep 100000'
    environment: { MARKER: /tmp/ready }
    healthcheck: { test: "test -e $$MARKER", interval: 1s, timeout: 20s, retries: 100, start_period: 2m, start_interval: 1s }
    restart: unless-stopped
  migration:
    <<: *base
    command: sh -c 'echo run >> /shared/migration'
    volumes: ["shared:/shared"]
  job:
    <<: *base
    command: sh -c 'echo run >> /shared/job'
    volumes: ["shared:/shared"]
    restart: "no"
  retried:
    <<: *base
    command: sh -c 'test -e /shared/failed-once || { touch /shared/failed-once; exit 1; }; touch /shared/retried'
    volumes: ["shared:/shared"]
    restart: on-failure
  by-policy:
    <<: *base
    command: sh -c 'test -e /shared/exited-once && touch /shared/by-policy && exec sleep 100000; touch /shared/exited-once'
    volumes: ["shared:/shared"]
    deploy: { restart_policy: { condition: any } }
  state:
    build: { context: ., target: state }
    restart: always
    volumes: ["shared:/shared", /anonymous, ./uploads:/uploads, ./site:/site]
    tmpfs: /scratch
    depends_on:
      database: { condition: service_healthy }
      checked: { condition: service_healthy }
      migration: { condition: service_completed_successfully }
  own-signal:
    build:
      context: .
      dockerfile_inline: |
        FROM scratch
        COPY busybox /bin/sh
    command: [/bin/sh, -c, "trap 'echo PWR > /shared/own-signal; exit' 30; while :; do sleep 1 & wait; done"]
    stop_signal: SIGPWR
    volumes: ["shared:/shared"]

networks:
  front:
  back: { internal: true }
volumes:
  seeded:
  empty:
  config:
  shared:
secrets:
  password: { file: conf/password.txt }
  token: { environment: TOKEN }
configs:
  plain: { file: conf/app.conf }
  inline: { content: "value = ${SUBSTITUTED}\n" }
  from-variable: { environment: TOKEN }
