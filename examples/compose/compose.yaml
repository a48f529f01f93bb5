name: counter

services:
  web:
    image: vagga:app
    command: [busybox, httpd, -f, -p, "8000", -h, /srv/web]
    environment:
      GREETING: Hello from Compose
      STORE_URL: http://store:9000/
    ports: ["8001:8000"]
    depends_on: [store]
    deploy:
      replicas: 2

  store:
    image: vagga:app
    command: [busybox, httpd, -f, -p, "9000", -h, /srv/store]
    expose: ["9000"]
    volumes: ["visits:/data"]

volumes:
  visits:
