daemons:
  web: { config: /config/chaos-web.yaml }
commands:
  migrate: { config: /config/migrate.yaml }
  tick: { config: /config/tick.yaml }
