"""Read what a release says about its own failure."""

from __future__ import annotations

from manor.model.release import UpdateWatch
from manor.model.rules.role import RoleRound
from manor.model.updates.decision import Setting


def find_setting(role: RoleRound, version: str) -> Setting:
    release = role.releases.usable.get(version)
    watch = None if release is None else release.written_watch
    return Setting(watch, pauses=role.declaration.update.on_failure == "pause")


def watch_settings(role: RoleRound, version: str) -> UpdateWatch | None:
    """Return None if the release is not watched."""
    release = role.releases.usable.get(version)
    if release is None or role.sandbox is None:
        return None
    if release.update_watch is None:
        return UpdateWatch() if release.project else None
    return None if release.update_watch.action == "off" else release.update_watch


def describe_veto(setting: Setting) -> str | None:
    """Return how a setting rules out the rollback of a release that has served, if it does."""
    if setting.watch == "alert":
        return "its watch is set to `alert`"
    return "its updates are set to pause on failure" if setting.pauses and setting.watch != "rollback" else None
