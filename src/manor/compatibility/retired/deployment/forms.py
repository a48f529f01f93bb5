"""Released forms of a deployment's options, and the two callbacks that a `BuiltRelease` had."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

from manor.compose.compiler import explain_finding
from manor.deployment.options import DeployOptions
from manor.model.documents import convert_leniently
from manor.model.responses import RoleInfo, Update
from manor.model.schedule_parts import RolePart


def as_options(given: object) -> DeployOptions:
    return given if isinstance(given, DeployOptions) else DeployOptions.of(given)


def as_node_build(given: Any) -> Any:
    return SimpleNamespace(deliver=given) if callable(given) else given


def no_callback() -> None:
    """Return the default of `kill`, which was a function and is now a flag."""


def explain_of(release: Any) -> Any:
    """Return a release's `explain`. One that a caller has passed is in `compose`, where only retired checks see it."""
    given = release.compose
    return given if given is None or callable(given) else partial(explain_finding, given)


explain = property(explain_of)
deliver_images = property(lambda release: release.node_build and release.node_build.deliver)


def as_role_info(role: object) -> object:
    return convert_leniently(role, RoleInfo) if isinstance(role, Mapping) else role


def as_role_part(role: object) -> object:
    return convert_leniently(role, RolePart) if isinstance(role, Mapping) else role


def as_role_infos(roles: Mapping[str, object]) -> Mapping[str, object]:
    has_documents = any(isinstance(role, Mapping) for role in roles.values())
    return {name: as_role_info(role) for name, role in roles.items()} if has_documents else roles


def as_update(update: object) -> object:
    return convert_leniently(update, Update) if isinstance(update, Mapping) else update
