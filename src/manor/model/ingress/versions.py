"""When a service's version changed, as an ingress saw it. That tells which failures came with a release."""

from __future__ import annotations

import math
from typing import Final

# A busy node routes to new instances before its ingress learns their version.
_LABEL_LAG_S: Final = 15.0
# Old instances get requests a little longer, and nginx buffers its log.
_CHANGE_S: Final = 5.0


class VersionHistory:
    """Follows a service's version label, which is such as `v1,v2` during an update."""

    def __init__(self) -> None:
        self._versions: set[str] = set()
        self._arrived_at = math.inf
        self.changed_at = -math.inf

    def record(self, label: str, now: float) -> None:
        versions = set(label.split(","))
        if versions == self._versions:
            return
        # The first label shows a new release only if the ingress has started during an update.
        if versions - self._versions and len(versions | self._versions) > 1:
            self._arrived_at = now
        self._versions = versions
        self.changed_at = now

    def broke_with_release(self, succeeded_at: float, failing_since: float) -> bool:
        """Return whether something last worked under an earlier release, and did not fail before this one."""
        return succeeded_at <= self.changed_at + _CHANGE_S and failing_since >= self._arrived_at - _LABEL_LAG_S
