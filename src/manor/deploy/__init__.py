"""From the operator's computer to a running project. Start with `deployment/deploy.py`.

compose/      reads a Compose project, and compiles it to a release
deployment/   the steps of a deployment, a rollback or another change to a project
node_builds/  builds images on a node
client/       reaches a cluster, and waits for it
provision/    sets up, upgrades and removes nodes, and keeps the cluster's keys and tokens
packaging/    builds the nodes' Debian package
"""
