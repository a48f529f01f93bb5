"""What the leader keeps of a deployment without a change, which makes no release."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from manor.delivery.origin import ANCESTORS_MAX

_Commit: TypeAlias = Annotated[str, Meta(max_length=64)]


class Confirmation(Struct, frozen=True, kw_only=True):
    """A deployment from another commit, or with other stored variables, that found `version` running already.

    Attributes:
        commit, env_revision: those of the deployment's origin.
        skipped: the short ids of the commits that this deployment, or an earlier one like it, has passed over.
        number: the leader counts a role's confirmations.
    """

    version: str
    commit: _Commit | None = None
    env_revision: int = 0
    skipped: Annotated[list[_Commit], Meta(max_length=ANCESTORS_MAX)] = []
    number: int = 0
