# The example's roles, with a fixed number of instances and a scheduled job.
schema: 1
nodes:
  node1: { labels: { database: "yes" } }
roles:
  database:
    update: { strategy: restart }
    daemons:
      postgres: { instances: 1, placement: { require: [database] }, variables: { port: "5432" } }
  site:
    update: { steps: [{ run: migrate }], up-timeout: 45s }
    daemons:
      web: { instances: 3, variables: { port: "8080", database: "@{database/postgres}" } }
    commands:
      migrate: { variables: { database: "@{database/postgres}" } }
      tick: { schedule: every 10s }
  balancer:
    template: balancer/v1
    daemons:
      nginx: { instances: { per-node: 1 } }
