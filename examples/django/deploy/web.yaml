# The guest book's workers. They share one listening socket, which lithos opens and hands over as descriptor 3.
kind: Daemon
variables:
  port: !TcpPort
  database: !DottedName
user-id: 33
group-id: 33
workdir: /srv/app
executable: /usr/bin/python3
arguments: [-m, gunicorn, "--bind=fd://3", --workers=2, --preload, --worker-tmp-dir=/tmp, --graceful-timeout=20, mysite.wsgi]
secret-environ-file: secrets/environ.yaml   # DATABASE_PASSWORD and SECRET_KEY, encrypted for the nodes
environ:
  PATH: /usr/local/bin:/usr/bin:/bin
  HOME: /tmp
  LANG: C.UTF-8
  PYTHONUNBUFFERED: "1"
  DJANGO_SETTINGS_MODULE: mysite.settings
  ALLOWED_HOSTS: "*"            # the balancer in front passes on what the visitor asked for
  DATABASE_HOST: "@{database}"
  STATIC_ROOT: /srv/static
  PROMETHEUS_MULTIPROC_DIR: /metrics  # where cantal looks
tcp-ports:
  "@{port}": { fd: 3 }
volumes:
  /tmp: !Tmpfs { size: 100Mi, mode: 0o1777 }
  /state: !Statedir { path: /, mode: 0o1777 }
  /metrics: !Tmpfs { size: 16Mi, mode: 0o1777 }
readiness: { notify: systemd }
memory-limit: 512Mi
pre-stop-delay: 5               # keep serving until every node's load balancer has dropped it
kill-timeout: 30
