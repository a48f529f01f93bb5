commands:
  nightly:
    architecture: amd64
    config: /config/service.yaml
    image: shop-nightly.9899dfaf
    image_digests:
    - architecture: amd64
      digest: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      id: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      reference: docker://web:1
    source:
      image: web:1
container_format: 4
daemons:
  db:
    architecture: amd64
    base_image: "12372474559d5831"
    config: /config/service.yaml
    hostname: {}
    image: shop-db.4b25f327
    image_digests:
    - architecture: amd64
      digest: sha256:6560f2abf42f88e14cac647db117e29e15030c39afc4622f565ac323e935bb84
      id: sha256:6560f2abf42f88e14cac647db117e29e15030c39afc4622f565ac323e935bb84
      reference: docker://postgres:17
    named_ports: []
    named_volumes:
    - data
    patient: true
    source:
      image: postgres:17
    volume_mounts:
      /data:
        databases:
        - /data/pg
        volume: data
  web:
    architecture: amd64
    config: /config/service.yaml
    hostname: {}
    image: shop-web.33f09135
    image_digests:
    - architecture: amd64
      digest: sha256:c02ef180c300b6a959ffd2c7c77778d2711ae44eaf06a8b071e8e056791365dd
      id: sha256:c02ef180c300b6a959ffd2c7c77778d2711ae44eaf06a8b071e8e056791365dd
      reference: docker://web:2
    named_ports:
    - "8000/tcp"
    patient: false
    source:
      image: web:2
  worker:
    architecture: amd64
    config: /config/service.yaml
    hostname: {}
    image: shop-worker.6542816a
    image_digests:
    - architecture: amd64
      digest: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      id: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      reference: docker://web:1
    named_ports: []
    patient: false
    source:
      image: web:1
encrypted: {}
origin:
  compose_file: compose.yaml
  deployed_at: 1
  deployer: ann
  env_files: []
  guarantees: e2b6133d269c3837
  holds_connections: true
project:
  kind: compose
  name: shop
role:
  backups:
    data:
      command:
      - pg_dumpall
      daemon: db
      schedule: "3 4 * * *"
  commands:
    nightly:
      schedule: "1 2 * * *"
  daemons:
    db:
      networks:
      - shop_default
    web:
      networks:
      - shop_default
      publish:
      - "8080:8000"
    worker:
      networks:
      - shop_default
      resources:
        memory: "629145600"
      update-order: stop-first
  update:
    up-timeout: "660"
