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
  web-before-deploy:
    architecture: amd64
    config: /config/before-deploy.yaml
    image: shop-web.4d7f005e
    image_digests:
    - architecture: amd64
      digest: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      id: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      reference: docker://web:1
    named_volumes:
    - assets
    shipped_volumes:
    - uploads-9ba88c
    volume_mounts:
      /assets:
        read_only: true
        volume: assets
      /uploads:
        volume: uploads-9ba88c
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
    after_started:
    - db
    architecture: amd64
    base_image: "8a9ccdf7d32da591"
    config: /config/service.yaml
    hostname: {}
    image: shop-web.4d7f005e
    image_digests:
    - architecture: amd64
      digest: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      id: sha256:f18028103ebd9249b65eb8252e94d632ce1d3a6e331c634ad08f2aa760df91ca
      reference: docker://web:1
    named_ports:
    - "8000/tcp"
    named_volumes:
    - assets
    patient: true
    seeds:
      assets: ddb1d3a351873de8
    shipped_volumes:
    - uploads-9ba88c
    source:
      image: web:1
    volume_mounts:
      /assets:
        read_only: true
        volume: assets
      /uploads:
        volume: uploads-9ba88c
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
encrypted:
  a458351da1cff2f11c233753ce80fe10: ciphertext
  f04ee0a986f649c9b52e337c9e0677b8: ciphertext
origin:
  compose_file: compose.yaml
  deployed_at: 1
  deployer: ann
  env_files: []
  guarantees: "6248ba18dcd613ba"
  holds_connections: true
pause_max_wait: 0
project:
  host_gateway:
  - web
  kind: compose
  mounts:
  - counts:
      total: 1
      untracked: 1
    kind: files
    path: uploads
    volume: uploads-9ba88c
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
    web-before-deploy:
      after:
      - db
      before-deploy: 'true'
  daemons:
    db:
      networks:
      - shop_default
    web:
      after:
      - db
      domains:
      - shop.example:8000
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
    steps:
    - run: web-before-deploy
    up-timeout: "660"
update_watch:
  action: alert
