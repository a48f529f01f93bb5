services:
  web:
    build: .
    environment: &settings
      DJANGO_SETTINGS_MODULE: shop.settings
      SECRET_KEY: ${SECRET_KEY}
      DATABASE_URL: postgres://shop:${DB_PASSWORD}@db/shop
    healthcheck:
      test: busybox wget -qO- http://127.0.0.1:8000/health
      start_interval: 1s
      start_period: 2m
    depends_on:
      db: { condition: service_healthy }
    deploy: { replicas: 3 }
    x-manor:
      domains: ["shop.example.com:8000"]
      before-deploy: python manage.py migrate

  worker:
    build: .
    command: python -m shop.worker
    environment: *settings

  db:
    image: oci:images/postgres
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    healthcheck:
      test: pg_isready -U shop
      start_interval: 1s
      start_period: 2m
    volumes: [data:/var/lib/postgresql/data]

volumes:
  data:
