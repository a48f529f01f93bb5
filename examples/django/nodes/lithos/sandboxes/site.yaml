# What the guest book may do on this machine, whatever its image asks for.
image-dir: /var/lib/lithos/containers/site
used-images-list: /var/lib/verwalter/used-images/site.txt   # other images are garbage-collected
allow-users: [33]
allow-groups: [33]
allow-tcp-ports: [8080]
secrets-private-key: /etc/lithos/keys/site.key   # made by `manor setup`
