"""One-shot jobs: migrations, cron jobs, and commands that operators run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from manor.verwalter.scheduler.roles import cron
from manor.verwalter.scheduler.roles.declaration import Command
from manor.verwalter.scheduler.roles.nodes import Node
from manor.verwalter.scheduler.roles.placement import tie_value
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.state import Cron, Run
from manor.verwalter.scheduler.roles.volumes import locate

ENDED: Final = ("done", "failed", "unknown")


class Outcome(msgspec.Struct, frozen=True):
    ok: bool
    text: str  # why not


def start(
    this: RoleRound,
    command: str,
    slot: str,
    *,
    args: Sequence[str] = (),
    host: str | None = None,
    at: int | None = None,
) -> str | None:
    """Schedule a run and return its id; None if no node can run it now."""
    declared, setup = this.role.commands[command], this.state.slots[slot].commands.get(command)
    if setup is None:
        return None
    seconds = (this.now if at is None else at) // 1000
    suffix = f".{host}" if host is not None and declared.on == "each" else ""
    while (id := f"{this.name}.{command}.{seconds}{suffix}") in this.state.runs:
        seconds += 1
    able = [node for node in this.nodes.values() if _is_able(node, this, setup.image) and host in (None, node.host)]
    if (location := locate(this, setup)) is not None:
        able = [node for node in able if node.host == location.host]
    if not able:
        return None
    chosen = min(able, key=lambda node: (_running(node), tie_value(this.name, id, node.host)))
    run = Run(
        command=command,
        host=chosen.host,
        started_ts=this.now,
        deadline_ts=this.now + int(declared.timeout * 1000),
        args=list(args or declared.args),
        slot=slot,
    )
    this.state.runs = {**this.state.runs, id: run}
    this.say(f"run {command} on {chosen.host}")
    return id


def why_not_startable(this: RoleRound, command: str, slot: str) -> str:
    """Why `start` found no node."""
    setup = this.state.slots[slot].commands.get(command)
    if setup is None:
        return f"version {this.state.slots[slot].version} has no command `{command}`"
    location = locate(this, setup)
    return "no active node has its image" if location is None else location.reason


def outcome(this: RoleRound, id: str) -> Outcome | None:
    """A run's result, or None while it runs. A run whose result is lost has failed."""
    run = this.state.runs.get(id)
    if run is None:
        return Outcome(False, "it was forgotten")
    node = this.nodes.get(run.host)
    if node is None or node.state == "dead":
        return Outcome(False, f"{run.host} died meanwhile")
    job = node.jobs.get(id)
    if job is not None and job["status"] in ENDED:
        said = f": {job['last_line']}" if job["last_line"] else ""
        if job["status"] == "done":
            return Outcome(True, said)
        return Outcome(
            False, f"exit status {job['exit']}{said}" if job["status"] == "failed" else f"{run.host} was restarted"
        )
    if this.now > run.deadline_ts + 60_000:
        return Outcome(False, f"{run.host} has not answered in time")
    return None


def forget_ended(this: RoleRound) -> None:
    """Log and drop finished runs that no update is waiting for."""
    update = this.state.update
    awaited = {this.state.preparing_run, update.run if update is not None else None}
    left = {}
    for id, run in this.state.runs.items():
        ended = outcome(this, id)
        if ended is None or id in awaited:
            left[id] = run
        else:
            this.say(f"{run.command} on {run.host} {'done' if ended.ok else f'failed, {ended.text}'}")
    if len(left) != len(this.state.runs):
        this.state.runs = left


def start_due(this: RoleRound) -> None:
    """Start the cron jobs that are due. Several missed times count as one."""
    for name, command in this.role.commands.items():
        if command.schedule is None:
            continue
        due = due_time(command, this.now)
        known = this.state.cron.get(name)
        if (next_at := next_time(command, this.now)) is not None:
            this.next_runs[name] = next_at
            this.wake(next_at)
        if known is not None and due <= known.last_ts:
            continue
        run = None
        if known is not None:
            if this.now - due > command.start_deadline * 1000:
                this.say(f"{name} missed its time")
            elif command.overlap == "forbid" and any(one.command == name for one in this.state.runs.values()):
                this.say(f"{name} skipped, the previous run has not finished")
            else:
                hosts = (
                    [None]
                    if command.on == "one"
                    else [host for host in this.nodes if this.nodes[host].state == "alive"]
                )
                ids = [start(this, name, this.state.slot, host=host, at=due) for host in hosts]
                run = next((id for id in ids if id is not None), None)
                if run is None:
                    this.say(f"{name} cannot run: {why_not_startable(this, name, this.state.slot)}")
        this.state.cron = {**this.state.cron, name: Cron(last_ts=due, run=run)}


def document(this: RoleRound) -> dict[str, list[dict[str, Any]]]:
    """The runs under way, by host name."""
    found: dict[str, list[dict[str, Any]]] = {}
    for id, run in sorted(this.state.runs.items()):
        if this.sandbox is not None and outcome(this, id) is None:
            job = {
                "id": id,
                "sandbox": this.sandbox,
                "command": run.command,
                "args": run.args,
                "deadline": run.deadline_ts,
                **({"backup": run.backup} if run.backup is not None else {}),
            }
            found.setdefault(run.host, []).append(job)
    return found


def _is_able(node: Node, this: RoleRound, image: str) -> bool:
    return node.state == "alive" and node.mode == "active" and node.reported and node.has_image(this.sandbox, image)


def _running(node: Node) -> int:
    return sum(job["status"] == "running" for job in node.jobs.values())


def due_time(command: Command, now: int) -> int:
    """The command's latest due time at or before `now`, in ms; 0 if there is none."""
    return 0 if command.schedule is None else cron.last_due(command.schedule, command.timezone, now) or 0


def next_time(command: Command, now: int) -> int | None:
    """The command's first due time after `now`, in ms; None if there is none."""
    return None if command.schedule is None else cron.next_due(command.schedule, command.timezone, now)
