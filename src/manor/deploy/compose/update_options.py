"""Translate the top-level `x-manor.update`: canary steps, the watch on a new release, and the wait in a pause."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, get_args

from msgspec.structs import asdict, replace

from manor.config.units import parse_duration
from manor.deploy.compose.extension import (
    CanaryStep,
    ProjectExtension,
    ServiceExtension,
    UpdateOptions,
    VolumeExtension,
    keys_of,
)
from manor.deploy.compose.generated import CanaryOnlyUpdate, RoleEntry, ShareStep, WatchEntry
from manor.deploy.compose.parser.model import Data, Diagnostics, Project
from manor.deploy.compose.parser.readers import suggest
from manor.deploy.compose.parser.short_syntax import parse_boolean
from manor.deploy.compose.yaml_output import as_document
from manor.model.declaration import parse_share
from manor.model.network.service_map import MAX_WAIT_S_MAX
from manor.model.release import WATCH_S_MAX, WATCH_S_MIN, WatchAction

_PATH: Final = ("x-manor", "update")
_STEP: Final = "{ share: 25%, hold: 2m }"


def with_update_options(role: RoleEntry, project: Project, diagnostics: Diagnostics) -> Data:
    """Return the document of a release with this role and the top-level `x-manor.update`.

    The watch is stored beside `role`, not in it.
    """
    reader = _Reader(project, diagnostics)
    extension = reader.mapping(
        project.data.get("x-manor"), _PATH[:1], keys_of(ProjectExtension), "{ update: { watch: alert } }"
    )
    if extension.get("env", "local") not in ("local", "cluster"):
        diagnostics.error(project.at("x-manor", "env"), "invalid `env`; write `cluster` or `local`")
    try:
        has_rehearsal_rule(project)
    except ValueError as error:
        diagnostics.error(project.at("x-manor", "rehearse"), str(error))
    options = reader.mapping(extension.get("update"), _PATH, keys_of(UpdateOptions), "{ watch: alert }")
    release: Data = {"daemons": {}, "commands": {}, "role": role}
    if (watch := reader.watch(options)) != WatchEntry():
        release["update_watch"] = watch
    if "max-wait" in options:
        release["pause_max_wait"] = reader.max_wait(options["max-wait"])
    if steps := reader.steps(options.get("steps", [])):
        update = role.update if role.update.steps else CanaryOnlyUpdate(**asdict(role.update))
        release["role"] = replace(role, update=replace(update, steps=[*update.steps, *steps]))
        if all(daemon.instances in (None, 0, 1) for daemon in role.daemons.values()):
            problem = "a canary needs a service with two or more instances and no volume"
            remedy = "set `deploy.replicas` on one, unless `manor scale` has added some"
            diagnostics.warn(project.at(*_PATH, "steps"), f"{problem}; {remedy}")
    return dict(as_document(release))


def has_rehearsal_rule(project: Project) -> bool:
    """Return whether each release is to be rehearsed. Raises ValueError."""
    extension = project.data.get("x-manor")
    return isinstance(extension, dict) and parse_boolean(str(extension.get("rehearse", False)))


class _Reader:
    def __init__(self, project: Project, diagnostics: Diagnostics) -> None:
        self._project = project
        self._diagnostics = diagnostics

    def _error(self, path: Sequence[str | int], text: str) -> None:
        self._diagnostics.error(self._project.at(*path), text)

    def mapping(self, value: Any, path: Sequence[str | int], keys: Sequence[str], example: str) -> Data:
        if not isinstance(value, dict):
            if value is not None:
                self._error(path, f"not a mapping; write `{example}`")
            return {}
        for key in (key for key in value if key not in keys):
            is_misplaced = not path[1:] and key in (*keys_of(ServiceExtension), *keys_of(VolumeExtension))
            remedy = "move it into a service or volume" if is_misplaced else suggest(key, keys)
            self._error((*path, key), f"unknown key `{key}`; {remedy}")
        return value

    def watch(self, options: Data) -> WatchEntry:
        action = seconds = None
        if "watch" in options:
            action = str(options["watch"]).lower()
            action = {"false": "off", "true": "auto"}.get(action, action)
            if action not in get_args(WatchAction):
                self._error((*_PATH, "watch"), "invalid `watch`; write `auto`, `rollback`, `alert` or `off`")
        if "watch-for" in options:
            seconds = round(_seconds(options["watch-for"]) or 0)
            if not WATCH_S_MIN <= seconds <= WATCH_S_MAX:
                self._error((*_PATH, "watch-for"), "invalid `watch-for`; write a duration from `10s` to `1h`")
        return WatchEntry(action, seconds)

    def max_wait(self, written: object) -> int:
        seconds = _seconds(written)
        if seconds is None or not 0 <= seconds <= MAX_WAIT_S_MAX:
            self._error((*_PATH, "max-wait"), "invalid `max-wait`; write a duration from `0s` to `5m`")
            return 0
        return math.ceil(seconds)

    def steps(self, written: Any) -> list[ShareStep]:
        if not isinstance(written, list) or not all(isinstance(step, dict) for step in written):
            self._error((*_PATH, "steps"), f"not a list of steps; write `steps: [{_STEP}]`")
            return []
        steps = []
        reached = 0.0
        for index, step in enumerate(written):
            path = (*_PATH, "steps", index)
            self.mapping(step, path, keys_of(CanaryStep), _STEP)
            share = _share(step.get("share"))
            hold = str(step.get("hold", "0s"))
            if share <= reached and reached >= 100:
                self._error(path, "an earlier step already has all instances; remove this step")
            elif share <= reached:
                example = f"{{ share: {min(reached + 25, 100):g}%, hold: 2m }}"
                self._error((*path, "share"), f"`share` must be a percentage above {reached:g}%, as in `{example}`")
            elif hold != "manual" and _seconds(hold) is None:
                self._error((*path, "hold"), "invalid `hold`; write a duration such as `2m`, or `manual`")
            else:
                steps.append(ShareStep(str(step["share"]), hold))
                reached = share
        return steps


def _seconds(value: object) -> float | None:
    try:
        return parse_duration(str(value), bare_seconds=True)
    except (ValueError, OverflowError):
        return None


def _share(value: object) -> float:
    try:
        return parse_share(str(value))
    except ValueError:
        return 0.0
