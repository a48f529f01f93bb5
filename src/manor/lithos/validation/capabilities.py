"""Which capabilities beyond Docker's defaults have an effect with `own-ids`.

They count only in the sandbox's user namespace, which owns the container's processes and files. Its other namespaces
belong to the node's root.
"""

from __future__ import annotations

from typing import Final

from manor.host.container.plan import CAPABILITIES
from manor.lithos.validation.results import OWN_ROOT_CAPABILITIES

USEFUL_EXTRAS: Final = frozenset({"DAC_READ_SEARCH", "SYS_PTRACE"})
INEFFECTIVE: Final = frozenset(CAPABILITIES) - USEFUL_EXTRAS - frozenset(OWN_ROOT_CAPABILITIES)

_EXPLANATIONS: Final = {
    "IPC_LOCK": "locked memory stays limited; set `ulimits: memlock`",
    "MKNOD": "a container cannot create devices; remove it",
    "NET_ADMIN": "a container cannot change interfaces, routes or firewall rules; use `sysctls`, or run it on the node",
    "NET_RAW": "a container has no raw sockets; the `ping` of iputils needs none",
    "SYS_ADMIN": "a container cannot change its mounts or host name; use `volumes` and `hostname`",
    "SYS_NICE": "priorities stay limited; set `ulimits: nice` or `cpu_shares`",
    "SYS_RESOURCE": "a container cannot raise its hard limits; set `ulimits`",
}
_NEEDS_NODE: Final = "it needs root on the node, which a container's root is not; remove it"


def explain_no_effect(name: str) -> str | None:
    """Say why a capability, named without `CAP_`, will not work and what to do instead. None if it works."""
    if name not in INEFFECTIVE and name not in _EXPLANATIONS:
        return None
    return f"{name} has no effect: {_EXPLANATIONS.get(name, _NEEDS_NODE)}"
