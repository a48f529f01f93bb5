image-dir: /var/lib/lithos/containers/database
used-images-list: /var/lib/verwalter/used-images/database.txt   # other images are garbage-collected
allow-users: [5432]
allow-groups: [5432]
allow-tcp-ports: [5432]
secrets-private-key: /etc/lithos/keys/database.key   # made by `manor setup`
writable-paths:
  /database: /var/lib/guestbook/database
