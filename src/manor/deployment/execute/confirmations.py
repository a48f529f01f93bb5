"""Tell the leader of a deployment without a change, so that others are checked against it too."""

from __future__ import annotations

import contextlib

from msgspec import UNSET

from manor.client.connection import Connection
from manor.delivery.origin import Origin
from manor.deployment.execute.updates import apply_action
from manor.deployment.release import Checked, DeployFailed
from manor.model.actions import Confirm
from manor.model.confirmation import Confirmation
from manor.model.responses import RoleInfo


def confirm_release(connection: Connection, name: str, role: RoleInfo, origin: Origin, checked: Checked) -> None:
    """Record that the running release is also what `origin` gives. Raises Overtaken."""
    if role.destination is None or role.rollback_to is UNSET:  # a custom scheduler expects no such action
        return
    confirmation = Confirmation(
        version=role.destination,
        deployer=origin.deployer,
        deployed_at=origin.deployed_at,
        commit=origin.commit,
        subject=origin.subject,
        committed_at=origin.committed_at,
        env_revision=origin.env_revision,
    )
    action = Confirm(
        role=name, confirmation=confirmation, replaces=checked.versions, last_confirmation=checked.last_confirmation
    )
    with contextlib.suppress(DeployFailed):  # an older scheduler
        apply_action(connection, action)
