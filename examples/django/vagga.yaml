# What the guest book needs to run, on a laptop and in production. `vagga` lists what can be done here.
containers:
  django:
    setup:
    - !Debian bookworm
    - !PipConfig { installer: uv }
    - !Py3Requirements requirements.txt

  static:
    setup:
    - !Container django
    - !Copy { source: /work, path: /srv/app, rules: [/manage.py, /mysite, /guestbook, "!__pycache__/"] }
    - !Env { STATIC_ROOT: /srv/static, SECRET_KEY: only-for-collectstatic }
    - !Sh cd /srv/app && python3 manage.py collectstatic --noinput
    auto-clean: true

  deploy:
    setup:
    - !Container django
    - !Copy { source: /work, path: /srv/app, rules: [/manage.py, /mysite, /guestbook, "!__pycache__/"], owner-uid: 0, owner-gid: 0 }
    - !Build { container: static, source: /srv/static, path: /srv/static }
    - !Copy { source: /work/deploy, path: /config, owner-uid: 0, owner-gid: 0 }
    - !Sh python3 -m compileall -q /srv/app
    - !EnsureDir /state
    - !EnsureDir /metrics
    auto-clean: true

  deploy-database:
    setup:
    - !Debian bookworm
    - !Sh groupadd --gid 5432 postgres && useradd --uid 5432 --gid 5432 --home-dir /var/lib/postgresql postgres
    - !Install [postgresql-15]
    # The package's own cluster and TLS key are not used, and would be readable in the container.
    - !EmptyDir /etc/postgresql
    - !Remove /etc/ssl/private
    - !Copy { source: /work/database, path: /config, owner-uid: 0, owner-gid: 0 }
    - !EnsureDir /var/lib/postgresql
    - !EmptyDir /var/lib/postgresql
    auto-clean: true

  deploy-balancer:
    setup:
    - !Debian bookworm
    - !Install [nginx-light]
    - !Copy { source: /work/balancer, path: /config, owner-uid: 0, owner-gid: 0 }
    - !EnsureDir /balancer
    - !EmptyDir /var/lib/nginx
    auto-clean: true

  postgres:
    setup:
    - !Debian bookworm
    - !Install [postgresql-15]
    environ: { PATH: "/usr/lib/postgresql/15/bin:/usr/bin:/bin" }
    volumes:
      /data: !Persistent { name: postgres, init-command: _init-postgres }

commands:
  # PostgreSQL refuses to be root: it sees itself as user 1, while its files belong to whoever calls vagga.
  _init-postgres: !Command
    container: postgres
    user-id: 1
    external-user-id: 0
    run: |
      set -e
      initdb --pgdata=/data --username=guestbook --auth=trust --encoding=UTF8 --locale=C.UTF-8
      echo 'host all all 172.23.0.0/24 trust' >> /data/pg_hba.conf
      echo 'CREATE DATABASE guestbook' | postgres --single -D /data postgres
  with-postgres: !Supervise
    description: Development server with PostgreSQL
    children:
      database: !Command
        container: postgres
        user-id: 1
        external-user-id: 0
        run: [postgres, -D, /data, -c, "listen_addresses=*", -c, unix_socket_directories=/tmp]
        network: { ip: 172.23.0.2 }
      site: !Command
        container: django
        environ: { DEBUG: "true", DATABASE_HOST: database }
        run: |
          until python3 manage.py migrate --noinput; do sleep 0.5; done
          exec python3 manage.py runserver --noreload 0.0.0.0:8000
        network: { ip: 172.23.0.3, ports: { 8000: 8000 } }
  run: !Command
    description: Development server on http://127.0.0.1:8000
    container: django
    environ: { DEBUG: "true" }
    run: python3 manage.py migrate --noinput && exec python3 manage.py runserver --noreload
  test: !Command
    description: Run the tests
    container: django
    run: [python3, manage.py, test]
  try-deploy: !Command
    description: Run the deployment image as it would run, on http://127.0.0.1:8000
    container: deploy
    pass-tcp-socket: 8000
    work-dir: /srv/app
    user-id: 33
    volumes:
      /work: !Empty
      /tmp: !Tmpfs { size: 100Mi, mode: 0o1777 }
    environ: { SECRET_KEY: only-for-trying, DATABASE_FILE: /tmp/db.sqlite3 }
    run: |
      python3 manage.py migrate --noinput
      exec python3 -m gunicorn --bind=fd://3 --workers=2 --preload mysite.wsgi
