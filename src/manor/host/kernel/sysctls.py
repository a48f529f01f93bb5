"""Which kernel parameters belong to a namespace, so that a container can have its own values."""

from __future__ import annotations

import re
from typing import Final

# ipc_namespaces(7)
_OF_IPC: Final = re.compile(r"kernel\.(msgmax|msgmnb|msgmni|sem|shmall|shmmax|shmmni|shm_rmid_forced)|fs\.mqueue\.\w+")
# Not net.netfilter: some of its files change the whole machine, whichever namespace writes them.
_OF_NETWORK: Final = re.compile(r"net\.(core|ipv4|ipv6|unix|mptcp)(\.[A-Za-z0-9_-]{1,64}){1,4}")


def is_network_sysctl(name: str) -> bool:
    return _OF_NETWORK.fullmatch(name) is not None


def sysctl_problem(name: str) -> str | None:
    """Say why a container cannot set this parameter."""
    if is_network_sysctl(name) or _OF_IPC.fullmatch(name):
        return None
    return f"`{name[:80]}` is not a parameter of the container's own network or IPC; set it on the nodes instead"


def sysctl_path(name: str) -> str:
    return f"/proc/sys/{name.replace('.', '/')}"
