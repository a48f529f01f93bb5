extends: /config/manage.yaml
executable: /bin/sh
arguments: [/config/record.sh, migrate, sh, -c, sleep 2 && exec python3 manage.py migrate --noinput]
volumes:
  /ledger: !Persistent { path: /ledger }
