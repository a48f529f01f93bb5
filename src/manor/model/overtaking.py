"""Tell whether another deployment has come since one made its checks. The client and the leader both ask."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, NamedTuple, TypeAlias

from msgspec import Meta, Struct

from manor.model.origin import ANCESTORS_MAX

_Commit: TypeAlias = Annotated[str, Meta(max_length=64)]


class UnchangedDeployment(Struct, frozen=True, kw_only=True):
    """A deployment that found `version` running already. It makes no release, so the leader keeps this instead.

    Attributes:
        commit, env_revision: those of the deployment's origin.
        skipped: the short ids of the commits that this deployment, or an earlier one like it, has passed over.
        number: the leader counts a role's unchanged deployments, from 1.
    """

    version: str
    commit: _Commit | None = None
    env_revision: int | None = None
    skipped: Annotated[list[_Commit], Meta(max_length=ANCESTORS_MAX)] = []
    number: int = 0


class Checked(NamedTuple):
    """What the leader knew of earlier deployments when one made its checks. None stands for anything."""

    # The version that ran or was rolled out, and those that a rollback would bring back.
    versions: Sequence[str] | None = None
    # The `number` of the last unchanged deployment, or 0.
    last_unchanged: int | None = None

    def overtaken_by(self, destination: str | None, unchanged: UnchangedDeployment | None) -> str | None:
        """Return the version of a deployment that has come since, given what the leader knows now."""
        if destination is not None and self.versions is not None and destination not in self.versions:
            return destination
        if unchanged is not None and self.last_unchanged not in (None, unchanged.number):
            return unchanged.version
        return None
