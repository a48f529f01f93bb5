services:
  wordpress:
    image: wordpress:${TAG}
    restart: always
    ports:
      - 8080:80
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: blog
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD: ${DB_PASSWORD}
      WORDPRESS_CONFIG_EXTRA: |
        define('WP_HTTP_BLOCK_EXTERNAL', true);
        define('DISABLE_WP_CRON', true);
    depends_on:
      db:
        condition: service_healthy

  db:
    image: mariadb:${TAG}
    restart: always
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD: ${DB_PASSWORD}
    healthcheck:
      test: ["CMD", "mariadb-admin", "ping"]
      interval: 2s
      retries: 30
    volumes:
      - db:/var/lib/mysql
      - ./initdb:/docker-entrypoint-initdb.d

volumes:
  db:
