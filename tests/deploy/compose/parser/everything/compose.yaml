name: Wide.App
include:
  - billing/compose.yaml
x-defaults: &defaults
  restart: unless-stopped
  logging: { driver: json-file, options: { max-file: 3 } }
services:
  api:
    <<: *defaults
    extends: { file: billing/base.yaml, service: python }
    command: sh -c 'echo $$HOME && exec api --name "${GREETING}"'
    env_file: [api.env, { path: absent.env, required: false }, { path: raw.env, format: raw }]
    environment:
      HIDDEN:
      OWN: own
      HASH: ${NOPE:-$2y$10$abc}
      JSON: '${NOPE:-{"a": 1}} ${GREETING:+yes} ${BLANK:+no} ${BLANK+yes} 5$'
      DROPPED: !reset
    ports: ["9100-9101:100-101/udp", "[::1]::81", { target: 82, published: "9200" }, 83]
    expose: [90, 91/udp]
    volumes:
      - cache:/cache/:nocopy
      - ./conf:/conf:ro,rshared
      - { type: tmpfs, target: /scratch, tmpfs: { size: 10m, mode: 0o1777 } }
      - { type: bind, source: ./a, target: /a, bind: { create_host_path: true } }
      - { type: bind, source: ./b, target: /b, bind: { create_host_path: false }, read_only: false }
      - { type: bind, source: ./c, target: /c }
      - { type: volume, source: old, target: /old, volume: { subpath: x } }
    tmpfs: /run
    ulimits: { nproc: 100, nofile: { soft: 10, hard: 20 } }
    extra_hosts: ["z:192.0.2.1", "a=[2001:db8::1]"]
    sysctls: [net.core.somaxconn=10]
    devices: [/dev/fuse]
    cpus: 2
    shm_size: 1.5gb
    memswap_limit: -1
    init: false
    tty: false
    stop_grace_period: 3661.5s
    pull_policy: if_not_present
    healthcheck: { test: "true", start_period: 0s, retries: 0, timeout: 250ms }
    secrets: [{ source: token, mode: 0440 }, { source: token, target: other }]
    depends_on: [invoices]
    networks: { default: , shared: { aliases: [gateway] } }
  idle:
    image: idle
    extra_hosts: { one: 192.0.2.2 }
    volumes_from: ["api:ro"]
    deploy:
      replicas: 0
      update_config: { parallelism: 0 }
      resources: { reservations: { devices: [{ capabilities: [gpu] }] } }
  debug: { image: debug, profiles: [debug], env_file: absent.env }
volumes:
  cache: { external: false }
  old: { external: { name: legacy } }
networks:
  shared: { external: true }
secrets:
  token: { environment: GREETING }
