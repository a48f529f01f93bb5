"""Operations on one container: start, root filesystem, volumes, sockets, health checks, log rotation and removal.

The supervisor decides when they happen. Start reading at `start.py`.

A container id is never reused, so the replacement starts before the old container's files are removed. A large leftover
tree delays only its own sandbox. The cgroup belongs to the instance and keeps its counters across restarts.

A container's record lists the hooks that it has yet to run. A `cat` holds the running one's connection and copies its
status to a locked file, so a reload neither kills nor repeats it. If a hook names a user, manor-init keeps the
capabilities for that, and the main process does not get them.
"""
