name: orders

x-app: &app
  build: .
  restart: unless-stopped
  environment:
    SECRET_KEY: ${SECRET_KEY:?set it in .env}
    DB_PASSWORD: ${DB_PASSWORD:?set it in .env}
    CELERY_BROKER_URL: amqp://rabbitmq
  volumes:
    - media:/app/media
  depends_on:
    migrate:
      condition: service_completed_successfully
    rabbitmq:
      condition: service_healthy

x-healthcheck: &healthcheck
  interval: 1m
  timeout: 1m
  start_period: 5m
  start_interval: 3s

services:
  nginx:
    image: nginx:1.28.0
    restart: unless-stopped
    ports:
      - "8000:80"
    volumes:
      - ./nginx/default.conf:/etc/nginx/conf.d/default.conf:ro
      - media:/srv/media:ro
      - static:/srv/static:ro
    depends_on:
      - web
    networks: [front]

  web:
    <<: *app
    command: gunicorn orders.wsgi --bind 0.0.0.0:8000 --workers 2 --timeout 120
    expose:
      - 8000
    networks: [front, default]

  worker:
    <<: *app
    command: celery -A orders.tasks worker --concurrency 1

  migrate:
    <<: *app
    restart: "no"
    command: sh -c "python manage.py migrate && python manage.py collectstatic --no-input"
    volumes:
      - static:/app/static
    depends_on:
      db:
        condition: service_healthy

  db:
    image: postgres:17.5
    restart: unless-stopped
    environment:
      POSTGRES_USER: orders
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    healthcheck:
      <<: *healthcheck
      test: pg_isready -h 127.0.0.1 -U orders
    volumes:
      - db:/var/lib/postgresql/data

  rabbitmq:
    image: rabbitmq:4.1.0
    restart: unless-stopped
    healthcheck:
      <<: *healthcheck
      test: rabbitmq-diagnostics -q check_running
      start_interval: 15s  # each check starts an Erlang VM, which takes CPU from the starting server
    volumes:
      - rabbitmq:/var/lib/rabbitmq

networks:
  front:

volumes:
  db:
  media:
  rabbitmq:
  static:
