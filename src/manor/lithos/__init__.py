"""lithos: the container supervisor of one machine. Start reading at `commands/tree.py`.

formats/           config and state files as frozen structs
validation/        checks the files against each other and derives the desired state
supervisor.py      decides what to start and stop, without I/O
master/            the daemon, which performs those decisions
instance/          one container: start, volumes, health checks, log rotation
network/           container networking and service discovery
process_config.py  the only module that other tools may import
"""
