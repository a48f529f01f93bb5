"""`manor backup restore`: the arguments and output of `volume_operations/restore.py`."""

from __future__ import annotations

import argparse
import re
from datetime import datetime, timedelta

from manor.backup.restore_plan import END_OF_TIME_MS, RestoreRequest
from manor.cli.data.fencing import confirm_and_fence
from manor.client.snapshot import ClusterSnapshot
from manor.config.units import parse_duration
from manor.deployment.plan.requests import describe_restore
from manor.volume_operations.backup_nodes import BackupNodes
from manor.volume_operations.fencing import lifting_fences_on_failure
from manor.volume_operations.release_times import fetch_periods, moment_before
from manor.volume_operations.restore import Restore


def parse_time(text: str, now: datetime | None = None) -> int:
    """Return the last millisecond that `--at` includes. A day means its end; a time without an offset is local."""
    now = now or datetime.now()
    if text == "now":
        return END_OF_TIME_MS  # a node's clock may be ahead
    text = str(now.date() - timedelta(days=1)) if text == "yesterday" else text
    try:
        if text.endswith(" ago"):
            return int((now.timestamp() - parse_duration(text.removesuffix(" ago"))) * 1000)
        if re.fullmatch("[0-9]{1,2}(:[0-9]{2}){1,2}", text):  # the last time that a clock has shown this
            today = datetime.fromisoformat(f"{now.date()} {text.zfill(len(text) + (text[1] == ':'))}")
            text = str(today if today <= now else today - timedelta(days=1))
        length = timedelta(days=1) if re.fullmatch("[0-9-]+", text) else timedelta(seconds=1)
        return int((datetime.fromisoformat(text) + length).timestamp() * 1000) - 1
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError(
            "write `16:02:30`, `yesterday`, `3h ago`, `2026-12-24` or `2026-12-24 18:00`"
        ) from None


def _moment_before(nodes: BackupNodes, name: str, version: str) -> int:
    project = name.partition("/")[0]
    return moment_before(version, project, fetch_periods(nodes.transfer.agent, project))


def _require_majority(nodes: BackupNodes) -> None:
    """Raise NoLeader at once if dead nodes prevent an election. The user has declared a loss, so waiting is useless."""
    snapshot = ClusterSnapshot(nodes.transfer.agent)
    if snapshot.status.leader is None and not snapshot.status.partition.majority:
        states = [node.state for node in snapshot.brief_nodes.values()]
        if 2 * states.count("dead") >= len(states):
            raise snapshot.explain_no_leader("nothing was changed")


def restore(nodes: BackupNodes, name: str, options: argparse.Namespace) -> None:
    request = RestoreRequest(
        name=name,
        into=options.project_name,
        at=options.at if options.before is None else _moment_before(nodes, name, options.before),
        snapshot=options.snapshot,
        from_cluster=options.from_cluster,
        node=options.node,
        scope=options.scope,
        allow_empty=options.allow_empty,
    )
    if request.scope == "lost":
        _require_majority(nodes)
    is_dry_run = options.dry_run
    restoration = Restore(nodes=nodes, request=request, stored_only=options.stored)
    operation = None if is_dry_run else restoration.resume()
    if operation is None:
        checked = restoration.plan()
        print(*checked.describe(), sep="\n", flush=True)
        for warning in checked.plan.warnings:
            nodes.transfer.say(f"warning: {warning}")
        checked.require_space()
        if is_dry_run:
            for line in describe_restore(nodes.transfer.agent, [step.volume for step in checked.plan.steps]):
                print(line)
            return
        targets = {step.volume: step.node for step in checked.plan.steps}
        with lifting_fences_on_failure(nodes.transfer):
            confirm_and_fence(nodes.transfer, targets, is_confirmed=options.yes)
            operation = restoration.run(checked)
    for step in operation.steps:
        if step.volume in operation.deferred:
            print(f"{step.volume} is a dump; {step.target} loads it when you deploy, before its service starts")
        else:
            print(f"{step.volume} is {'empty' if step.empty else 'restored'} on {step.target}")
