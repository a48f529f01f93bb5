"""The container runtime shared by vagga and lithos. It launches containers and never decides what to run.

plan.py               a container described as plain data; start reading here
launch.py             launches a plan through bubblewrap and manor-init
direct_mounts.py      the mounts of a container with set-id programs, which starts without bubblewrap
init.c                manor-init, PID 1 of every container
terminal.py           job control on a terminal shared with the caller
seccomp.py            compiles and caches seccomp profiles
seccomp_allowlist.py  the default seccomp profile

Pitfalls:

- bubblewrap could reap an init that exits immediately, so the launcher stops bubblewrap before it inspects init.
- A killed launcher leaves its container behind. lithos finds it by its record; vagga's container exits when a pipe
  closes.
- A terminal is shared, not relayed. init reports Ctrl-Z through a pipe, because a signal cannot reach a caller with
  another uid.
- seccomp filters are compiled once by libseccomp and cached by digest. The default filter omits the x32 ABI.
- The kernel merges pending standard signals, so `kill 1` inside a container could swallow the stop signal. lithos
  therefore sends init a real-time signal, which is queued.
- bubblewrap leaves `/proc/sys` writable for root, and `core_pattern` is root on the host. init makes it read-only.
- bubblewrap's `--cap-drop` leaves root its bounding set, so init empties it.
- `--bind-fd` looks its source up by name again. If that was swapped, the start fails; it never mounts the wrong one.
- The environment is passed through a descriptor, because a variable such as `LD_PRELOAD` would act on bubblewrap.
- `--die-with-parent` takes effect too late for an early kill, so it is not used.
- With `pid-1`, the process that runs a check or `exec` is a subreaper until the command's last descendant has exited.
  The service so never inherits a child, whose failure PostgreSQL would take for a crash.
"""
