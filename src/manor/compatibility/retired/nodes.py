"""Released constants and functions about nodes and their reports."""

from typing import Final

from msgspec.structs import asdict, force_setattr

from manor.model.reports import Instance
from manor.model.responses import InstanceInfo
from manor.model.views.listings import with_report

# Released constants that `provision/calls.py` has replaced. The commands still work.
CONFIGURE_COMMAND: Final = "exec /usr/lib/manor/bin/python3 -Im manor.cli.on_node"
STORE_COMMAND: Final = "/usr/lib/manor/bin/python3 -Im manor.provision.node_store"
VOLUME_COMMAND: Final = "/usr/lib/manor/bin/python3 -Im manor.verwalter.volume_files"

# Released constants of the wait for `ssh -L`, which no command runs any more.
TRY_EVERY_S: Final = 0.05
TUNNEL_WITHIN_S: Final = 120.0


def volume_in_doubt(instance: object, host: object, waited_s: float) -> None:
    """A released function. No start waits for a single volume, because `lithos/boot_hold.py` holds back sandboxes."""


def apply_report(instance: InstanceInfo, reported: Instance) -> None:
    """A released function that changes `instance` in place. `with_report` returns a new one."""
    for name, value in asdict(with_report(instance, reported)).items():
        force_setattr(instance, name, value)
