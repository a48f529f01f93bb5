extends: /config/web.yaml
arguments: [-m, gunicorn, "--bind=fd://3", --workers=2, --preload, --worker-tmp-dir=/tmp, --graceful-timeout=7, mysite.chaos]
volumes:
  /ledger: !Persistent { path: /ledger }
health: { file: /tmp/alive, interval: 3 }
memory-limit: 256Mi
kill-timeout: 8
