services:
  root:
    build: ./python
    environment: { DROPPED: base, KEPT: base }
  python:
    extends: root
    volumes: [./conf:/conf, ./lib:/lib]
