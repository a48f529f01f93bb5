"""lithos: the container supervisor of one machine. Start reading at `commands/tree.py`.

validation/        checks the files of `host/lithos_files/` against each other and derives the desired state
supervisor.py      decides what to start and stop, without I/O
master/            the daemon, which performs those decisions
instance/          one container: start, volumes, health checks, log rotation
network/           container networks, and the name server that resolves services
process_config.py  the public Python API
"""
