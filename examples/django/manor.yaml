# `manor deploy` builds these images, delivers them and rolls them out.
cluster: default               # a cluster saved by `manor setup`, or USER@HOST of any node

roles:                         # as in nodes/verwalter/scheduler/v1/roles.yaml
  database: { image: deploy-database }
  site:     { image: deploy, release: release.yaml }
  balancer: { image: deploy-balancer }
