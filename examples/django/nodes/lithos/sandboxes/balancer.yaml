image-dir: /var/lib/lithos/containers/balancer
used-images-list: /var/lib/verwalter/used-images/balancer.txt   # other images are garbage-collected
allow-users: [33]
allow-groups: [33]
readonly-paths:
  /balancer: /etc/guestbook/balancer
