commands:
  tool:
    config: /config/tool.yaml
    image: app
daemons:
  db:
    architecture: ''
    base_image: ''
    config: /config/db.yaml
    image: app
    named_volumes:
    - data
    patient: true
    volume_mounts:
      /data:
        covered:
        - /data/tmp
        volume: data
  web:
    config: /config/web.yaml
    exposed_ports:
    - "80/tcp"
    hostname: 7
    image: app
    patient: false
    resources:
      memory: 1024
    source:
    - ours
origin:
  country: fr
owners:
- ann
- name: bob
  since: "08"
project: the shop
role:
  daemons:
    db: null
    web:
      instances: "2"
      variables:
        VERSION: "3.10"
