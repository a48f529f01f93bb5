"""Whether this node's schedule can be trusted to say which volumes are still its own.

A node without a leader deletes no backups, because its copies may be stale.
"""

from __future__ import annotations

from manor.http.client import Client, ClientError
from manor.http.trust.requests import sign_as_this_machine
from manor.model.responses import Status


def is_cut_off() -> bool:
    """True if verwalter is not running, or lacks a leader or its schedule. False if it cannot be asked, as with TLS."""
    signer = sign_as_this_machine()
    if signer is None:
        return False
    try:
        status = Client("127.0.0.1", signer=signer).get("/v1/status", Status)
    except ClientError as error:
        return isinstance(error.__cause__, ConnectionRefusedError | TimeoutError)
    return not (status.leader and status.schedule_id and status.partition.majority)
