# What runs where. Images come from the releases below runtime/; this file says how many, where, and how to update.
schema: 1

nodes:
  node1: { labels: { database: "yes" } }   # its disk has the data

roles:
  database:
    title: PostgreSQL
    update: { strategy: restart }          # two of them must never write the same files
    daemons:
      postgres:
        instances: 1
        placement: { require: [database] }
        variables: { port: "5432" }

  site:
    title: Guest book
    update:
      steps: [{ run: migrate }]            # migrate before replacing the workers
      up-timeout: 2m                       # roll back if a new worker is not ready by then
    daemons:
      web:
        instances:
          autoscale:
            metric: 'sum(rate(http_requests_total{sandbox="site"}[6s]))'
            target: 15                     # requests per second per instance
            min: 4
            max: 12
            decline-delay: 2m
        variables: { port: "8080", database: "@{database/postgres}" }   # the address at which it runs
    commands:
      manage: { variables: { database: "@{database/postgres}" } }
      migrate: { args: [migrate, --noinput], variables: { database: "@{database/postgres}" } }

  balancer:
    title: nginx
    template: balancer/v1                  # renders nginx.conf from the ready instances
    daemons:
      nginx:
        instances: { per-node: 1 }
