# The daemons and commands of a release. Without this file, each file in the image's /config defines one.
daemons:
  web: { config: /config/web.yaml }
commands:
  manage: { config: /config/manage.yaml }
  migrate: { config: /config/manage.yaml }
