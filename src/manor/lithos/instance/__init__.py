"""Operations on one container: start, root filesystem, volumes, sockets, health checks, log rotation and removal.

The supervisor decides when they happen. Start reading at `start.py`.
"""
