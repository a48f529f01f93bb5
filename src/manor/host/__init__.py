"""One machine and its files: what the tools and the commands share on Linux. Nothing here decides what runs.

kernel/        typed Linux interfaces
container/     the container launcher of vagga and lithos, and `manor-init`
lithos_files/  the configs, records and logs that lithos reads and writes
volumes/       a volume's directory, and what a node records about it
databases/     one file for each database engine
ceph/          Ceph's daemons and pool
shell/         the scripts that run on nodes and in containers
journal.py     logging for systemd services
"""
