"""What the leader keeps of a deployment without a change, which makes no release."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

_Text: TypeAlias = Annotated[str, Meta(max_length=1000)]


class Confirmation(Struct, frozen=True, kw_only=True):
    """A deployment from another commit, or with other stored variables, that found `version` running already.

    The leader counts a role's confirmations in `number`. The other fields are those of the deployment's origin.
    """

    version: _Text
    deployer: _Text
    deployed_at: int
    commit: _Text | None = None
    subject: _Text | None = None
    committed_at: int | None = None
    env_revision: int = 0
    number: int = 0
