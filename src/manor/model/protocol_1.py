"""What only the upgrade from 1.1.0 needs. Delete this file and its uses when `PROTOCOL` becomes 3.

A leader or a command of 1.1.0 knows no protocol number. It reads a node's abilities from the values here, and takes a
node without them for one of the first release. They never change.

A command of 1.1.0 also reads constants in responses, and nothing else does: `filtered` of `OutputPage`, `packs` and
`batches` in `image_delivery/receiver.py`, the route `/v1/delivery/formats`, `is_continuous` in
`data/backup/protocol.py`, `can_announce` in `cantal/alerts_api.py`, and the two `knows_` fields in
`deploy/provision/on_node.py`. It may also send the actions `pin_volume` and `pin_volume_for_dump`.

The package restarts a lithos of 1.1.0 or earlier instead of reloading it; see `packaging/control/preinst`.
Its `postrm` takes the newer keys out of the processes files in a downgrade.
"""

from __future__ import annotations

from typing import Final

import msgspec

_FEATURES: Final = """
    allowed-domains assets atomic-scale backup-tools backups boot-hold calls certificates content-checks
    continuous-backups delete-volume earlier-content exact-restores fences forked-replays host-mode inspection
    listeners maintenance manual-runs one-off one-trip one-writer paused-jobs processes record route-scheme
    self-test shipped-log spool sticky-sessions storage stored-env tee transfers volumes
""".split()  # noqa: SIM905
_UPGRADED: Final = "protocol-2"

FEATURES_FILE: Final = "/usr/lib/manor/features"
FEATURES_TEXT: Final = "".join(f"{feature}\n" for feature in _FEATURES)


class ReportFields(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a node's report that only 1.1.0 reads. A leader passes it on."""

    state_format: int = 1
    ingress_format: int = 1
    features: list[str] | None = None

    @property
    def least_protocol(self) -> int:
        """A leader of 1.1.0 drops `protocol` from the reports that it passes on, but keeps `features`."""
        return 2 if _UPGRADED in (self.features or ()) else 1


REPORT_FIELDS: Final = ReportFields(state_format=2, ingress_format=3, features=[*_FEATURES, _UPGRADED])
