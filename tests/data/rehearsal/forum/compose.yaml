services:
  web:
    build: .
    init: true
    environment: { PGHOST: db, PGUSER: forum, PGPASSWORD: secret }
    healthcheck: { test: "wget -qO- http://127.0.0.1:3000/", start_interval: 1s, start_period: 1m }
    depends_on: { db: { condition: service_healthy } }
    ports: ["3000:3000"]
    x-manor: { before-deploy: sh -e migrate.sh }
  db:
    image: oci:images/postgres
    environment: { POSTGRES_USER: forum, POSTGRES_PASSWORD: secret }
    healthcheck: { test: pg_isready -U forum, start_interval: 1s, start_period: 2m }
    volumes: [data:/var/lib/postgresql/data]
volumes: { data: }
x-manor: { update: { watch: "off" } }
