"""`manor up`: run a Compose project on this machine, rootless, with vagga's images and launch plans.

project.py       validate, build and plan; start here
volumes.py       bind mounts, named volumes, secrets
network.py       a private network with service names, published ports and outbound access
supervisor.py    start order, health checks, restarts, logs and shutdown
background.py    `manor up -d`: detaching, and the state that `ps`, `logs` and `down` read
updates.py       how a later `manor up -d` replaces single services, with the messages of channel.py
"""
