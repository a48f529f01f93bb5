"""The container runtime shared by vagga and lithos. It launches containers and never decides what to run.

plan.py               a container described as plain data; start reading here
launch.py             launches a plan through bubblewrap and manor-init
direct_mounts.py      the mounts of a container with set-id programs, which starts without bubblewrap
init.c                manor-init, PID 1 of every container
terminal.py           job control on a terminal shared with the caller
seccomp.py            compiles and caches seccomp profiles
seccomp_allowlist.py  the default seccomp profile
"""
