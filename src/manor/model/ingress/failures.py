"""Why the ingress itself has failed a request. A response of the service is never among these, whatever its status."""

from __future__ import annotations

from enum import StrEnum

# By `ROLE/DAEMON` and cause. Causes are plain text here, because a later release may add one.
FailureCounts = dict[str, dict[str, int]]


class Cause(StrEnum):
    """The values are sent to other releases: never change one."""

    REFUSED = "refused"  # no instance accepted the connection
    CLOSED = "closed"  # the instance closed it without a response
    TIMEOUT = "timeout"
    PAUSE_EXPIRED = "expired"
    PAUSE_FULL = "full"
