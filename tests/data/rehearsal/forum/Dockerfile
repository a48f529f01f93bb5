FROM oci:images/node
WORKDIR /app
COPY package.json drizzle.config.js migrate.sh schema.js server.js ./
COPY drizzle drizzle
CMD ["node", "server.js"]
