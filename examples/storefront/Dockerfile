FROM node:26-slim AS base
ENV NEXT_TELEMETRY_DISABLED=1
WORKDIR /app

FROM base AS build
COPY package.json package-lock.json ./
RUN npm ci
COPY . .
# With one key for all builds, a server action keeps its id, so an open tab can call it in the next release.
RUN --mount=type=cache,target=/app/.next/cache --mount=type=secret,id=actions_key \
    NEXT_SERVER_ACTIONS_ENCRYPTION_KEY=$(cat /run/secrets/actions_key) npm run build

FROM base
ENV NODE_ENV=production HOSTNAME=0.0.0.0 PORT=3000
RUN mkdir uploads && chown node uploads
COPY --from=build --chown=node /app/.next/standalone ./
COPY --from=build --chown=node /app/.next/static .next/static
COPY lib lib
COPY migrations migrations
COPY migrate.js worker.js ./
USER node
EXPOSE 3000
CMD ["node", "server.js"]
