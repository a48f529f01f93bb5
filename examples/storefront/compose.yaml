name: storefront

x-app: &app
  build: { context: ., secrets: [actions_key] }
  restart: unless-stopped
  environment:
    DATABASE_URL: postgres://storefront:${DB_PASSWORD:?set it in .env}@db/storefront
  depends_on:
    migrate:
      condition: service_completed_successfully

x-healthcheck: &healthcheck
  interval: 1m
  timeout: 1m
  start_period: 5m
  start_interval: 1s

services:
  web:
    <<: *app
    ports:
      - "80:3000"
    volumes:
      - uploads:/app/uploads
    healthcheck:
      <<: *healthcheck
      test: node -e "fetch('http://127.0.0.1:3000/api/health').then((response) => process.exit(Number(!response.ok)))"
    deploy:
      update_config: { order: start-first }  # two releases can share the uploads
    x-manor:
      assets: /app/.next/static:/_next/static

  worker:
    <<: *app
    command: node worker.js  # under `npm run`, it would not get the stop signal

  migrate:
    <<: *app
    restart: "no"
    command: node migrate.js
    depends_on:
      db:
        condition: service_healthy

  db:
    image: postgres:17.5
    restart: unless-stopped
    environment:
      POSTGRES_USER: storefront
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    healthcheck:
      <<: *healthcheck
      test: pg_isready -h 127.0.0.1 -U storefront
    volumes:
      - db:/var/lib/postgresql/data

secrets:
  actions_key: { environment: ACTIONS_KEY }

volumes:
  db:
  uploads:
