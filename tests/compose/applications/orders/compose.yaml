x-app: &app
  build: .
  restart: unless-stopped
  environment: &environment
    DJANGO_SETTINGS_MODULE: orders.settings
    POSTGRES_HOST: db
    POSTGRES_PASSWORD: ${DB_PASSWORD}
    CELERY_BROKER_URL: amqp://rabbitmq
  depends_on: &dependencies
    db:
      condition: service_healthy
    rabbitmq:
      condition: service_healthy

x-after-init: &after-init
  depends_on:
    <<: *dependencies
    init:
      condition: service_completed_successfully

x-healthcheck: &healthcheck
  interval: 10s
  timeout: 1m
  retries: 10
  start_period: 5m
  start_interval: 3s

services:
  nginx:
    image: nginx:${TAG}
    restart: unless-stopped
    ports:
      - "8000:80"
    volumes:
      - ./nginx/default.conf:/etc/nginx/conf.d/default.conf:ro
      - static:/srv/static:ro
    depends_on:
      - web
    networks: [front]

  web:
    <<: [*after-init, *app]
    deploy:
      replicas: 2
    networks: [front, default]

  worker:
    <<: [*after-init, *app]
    command: celery -A orders.tasks worker --concurrency 1 --loglevel info
    environment:
      <<: *environment
      PYTHONUNBUFFERED: "1"
    healthcheck:
      <<: *healthcheck
      test: celery -A orders.tasks inspect ping --timeout 10 -d celery@$$HOSTNAME

  init:
    <<: *app
    restart: "no"
    command: sh -c "django-admin migrate && django-admin collectstatic --no-input --clear"
    volumes:
      - static:/app/static

  db:
    image: postgres:${TAG}
    restart: unless-stopped
    environment:
      POSTGRES_USER: orders
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    healthcheck:
      <<: *healthcheck
      test: pg_isready -U orders
    volumes:
      - db:/var/lib/postgresql/data

  rabbitmq:
    image: rabbitmq:${TAG}
    restart: unless-stopped
    healthcheck:
      <<: *healthcheck
      test: rabbitmq-diagnostics -q check_running
    volumes:
      - rabbitmq:/var/lib/rabbitmq

networks:
  front:

volumes:
  db:
  rabbitmq:
  static:
