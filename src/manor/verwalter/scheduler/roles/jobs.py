"""One-shot jobs: migrations, cron jobs, and commands that operators run.

A run is released to its node only once a majority has stored it, so the next leader does not repeat it elsewhere. A
node that seems dead may only be partitioned. Its run is therefore kept as abandoned, and holds up the next one, until
the node reports its end, the node is forgotten, or the timeout has passed. Without one, that is an hour after
the node was lost.

`manor run JOB` claims a run here, and then starts the container itself, because it needs its input and output.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from manor.model import cron
from manor.model.declaration import Command
from manor.model.reports import ENDED
from manor.model.role_state import LONG_RUN_MS, AdvancingUpdate, Cron, Run
from manor.model.rules.host_paths import describe_homes, home_nodes
from manor.model.rules.node_usage import tie_value
from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import node_of_writers, unwritten_volumes
from manor.model.rules.volume_groups import local_hosts
from manor.model.rules.waits import Wait, WaitKind
from manor.model.schedule_parts import ScheduledJob
from manor.verwalter.scheduler.roles.migrations import finished_fills
from manor.verwalter.scheduler.roles.volumes import locate

# A move or an image delivery may delay a run by this long.
_UNPLACED_GRACE_MS: Final = 60_000
# This allows for the kill timeout and for clock skew.
DEADLINE_GRACE_MS: Final = 60_000
CONFIRM_EVERY_MS: Final = 500
# A node needs a deadline for every run, so ten years stand for none.
_NEVER_MS: Final = 10 * 365 * 86_400_000


class Outcome(msgspec.Struct, frozen=True):
    ok: bool
    # This says why the run failed.
    text: str


def start(
    role: RoleRound,
    command: str,
    slot: str,
    *,
    args: Sequence[str] = (),
    host: str | None = None,
    at: int | None = None,
) -> str | None:
    """Schedule a run and return its id; None if no node can run it now."""
    declared = role.declaration.commands[command]
    suffix = f".{host}" if host is not None and declared.on == "each" else ""
    id = _unused_id(role, command, role.now if at is None else at, suffix)
    able = _able_nodes(role, command, slot, host)
    if not able:
        return None
    # A write to a shipped volume pins it to the node where the command runs.
    may_write = role.state.slots[slot].commands[command].shipped_volumes
    writers = node_of_writers(role, unwritten_volumes(role, command)) if may_write else None
    homes = [writers] if writers else local_hosts(role) if may_write else ()

    def rank(node: Node) -> tuple[bool, bool, int, int]:
        return _is_failing(node, role), node.host not in homes, _running(node), tie_value(role.name, id, node.host)

    chosen = min(able, key=rank)
    run = Run(
        command=command,
        host=chosen.host,
        started_ts=role.now,
        deadline_ts=_deadline(role, declared),
        is_unlimited=declared.timeout is None,
        args=list(args or declared.args),
        slot=slot,
        stored_by=[] if role.awaits_majority else None,
    )
    if role.awaits_majority:
        role.wake(role.now + CONFIRM_EVERY_MS)
    role.state.runs = {**role.state.runs, id: run}
    role.say(f"run {command} on {chosen.host}")
    return id


def _deadline(role: RoleRound, command: Command) -> int:
    return role.now + (LONG_RUN_MS if command.timeout is None else int(command.timeout * 1000))


def start_step(role: RoleRound, command: str, slot: str) -> str | None:
    """Like `start`, for a step of a deployment. Only such a run counts as the migration of restored data."""
    id = start(role, command, slot)
    if id is not None:
        role.state.runs[id] = msgspec.structs.replace(role.state.runs[id], fills=finished_fills(role))
    return id


def _able_nodes(role: RoleRound, command: str, slot: str, host: str | None = None) -> list[Node]:
    """Return the nodes that could start a command now. With `host`, only that one is considered."""
    setup = role.state.slots[slot].commands.get(command)
    if setup is None:
        return []
    allowed = role.nodes.values() if host is None else filter(None, [role.nodes.get(host)])
    able = [node for node in allowed if _is_able(node, role, setup.image)]
    able = [node for node in able if node.container_format >= role.container_format(slot)]
    location = locate(role, command, setup)
    if location is not None:
        return [node for node in able if node.host == location.host]
    homes = home_nodes(role, command)
    return [node for node in able if not homes or node.host in homes]


def claim(role: RoleRound, command: str, host: str, user: str) -> str:
    """Record a run that the user is about to start on this node, and return its id."""
    at = role.now
    # The id is taken if another run has begun and ended within this second.
    while _unused_id(role, command, at) in role.nodes[host].jobs:
        at += 1000
    id = _unused_id(role, command, at)
    run = Run(
        command=command,
        host=host,
        started_ts=role.now,
        deadline_ts=_deadline(role, role.declaration.commands[command]),
        slot=role.state.slot,
        started_by=user,
    )
    role.state.runs = {**role.state.runs, id: run}
    return id


def _unused_id(role: RoleRound, command: str, at: int, suffix: str = "") -> str:
    seconds = at // 1000
    while (id := f"{role.name}.{command}.{seconds}{suffix}") in role.state.runs:
        seconds += 1
    return id


def confirm(role: RoleRound) -> None:
    """Release the runs that a majority has stored."""
    for id, run in role.state.runs.items():
        if run.stored_by is not None:
            stored_by = sorted({*run.stored_by, *role.up_to_date})
            is_held = role.awaits_majority and 2 * len(stored_by) <= role.members
            role.state.runs[id] = msgspec.structs.replace(run, stored_by=stored_by if is_held else None)
            if is_held:
                role.wake(role.now + CONFIRM_EVERY_MS)


def cancel_unless_started(role: RoleRound, id: str) -> None:
    """Keep the migration of an update that was rolled back from starting late."""
    run = role.state.runs.get(id)
    if run is not None and run.host in role.nodes and id not in role.nodes[run.host].jobs:
        role.state.runs[id] = msgspec.structs.replace(run, abandoned=True)
        # The node's schedule may still list the run.
        role.up_to_date -= {run.host}


def find_unfinished_run(role: RoleRound, command: str) -> Wait | None:
    """Return the wait for a run of the command that may still be going on, if there is one."""
    for id, run in role.state.runs.items():
        if run.command == command and _may_be_running(role, id, run):
            is_dead = role.nodes[run.host].state == "dead"
            return Wait(WaitKind.EARLIER_JOB_ON_DEAD_NODE if is_dead else WaitKind.EARLIER_JOB, command, run.host)
    return None


def _may_be_running(role: RoleRound, id: str, run: Run) -> bool:
    node = role.nodes.get(run.host)
    if node is None or _is_overdue(id, run, node, role.now):
        return False
    if id in node.jobs:
        return node.jobs[id].status not in ENDED
    return not (run.abandoned and run.host in role.up_to_date)


def _is_overdue(id: str, run: Run, node: Node, now: int) -> bool:
    """Return whether a run is given up. One that no timeout stops counts while its node may report it."""
    has_no_timeout = run.is_unlimited or run.started_by is not None
    if has_no_timeout and node.state != "dead" and (id in node.jobs or not node.reported):
        return False
    return now > run.deadline_ts + DEADLINE_GRACE_MS


def why_not_startable(role: RoleRound, command: str, slot: str) -> str:
    """Return why `start` found no node."""
    setup = role.state.slots[slot].commands.get(command)
    if setup is None:
        return f"version {role.state.slots[slot].version} has no command `{command}`"
    location = locate(role, command, setup)
    if location is None:
        homes = home_nodes(role, command)
        return f"{describe_homes(homes)}, which cannot start it" if homes else "no active node has its image"
    node = role.nodes.get(location.host or "")
    if node is not None and node.mode != "active":
        return f"{location.reason}, which starts no job until `manor node activate {node.host}`"
    return location.reason


def outcome(role: RoleRound, id: str) -> Outcome | None:
    """Return a run's result, or None while it runs. A run whose result is lost has failed."""
    run = role.state.runs.get(id)
    if run is None:
        return Outcome(False, "it was forgotten")
    node = role.nodes.get(run.host)
    if node is None or node.state == "dead" or run.abandoned:
        return Outcome(False, f"{run.host} died meanwhile")
    job = node.jobs.get(id)
    if job is not None and job.status in ENDED:
        said = f": {job.last_line}" if job.last_line else ""
        if job.status == "done":
            return Outcome(True, said)
        return Outcome(
            False, f"exit status {job.exit}{said}" if job.status == "failed" else f"{run.host} was restarted"
        )
    if _is_overdue(id, run, node, role.now):
        return Outcome(False, f"{run.host} has not answered in time")
    return None


def forget_ended(role: RoleRound) -> None:
    """Log and drop finished runs that no update is waiting for."""
    update = role.state.update
    awaited = {role.state.preparing_run, update.run if isinstance(update, AdvancingUpdate) else None}
    left = {}
    for id, run in role.state.runs.items():
        ended = outcome(role, id)
        if run.is_unlimited and not run.abandoned and run.host in role.nodes and role.nodes[run.host].state == "dead":
            run = msgspec.structs.replace(run, deadline_ts=role.now + LONG_RUN_MS)
        if ended is not None and ended.ok and run.fills:
            role.state.migrated = {**role.state.migrated, run.command: run.fills}
        is_doubtful = ended is not None and run.backup is None and _may_be_running(role, id, run)
        if is_doubtful:
            left[id] = msgspec.structs.replace(run, abandoned=True)
            role.wake(run.deadline_ts + DEADLINE_GRACE_MS + 1)
        elif ended is None or id in awaited:
            left[id] = run
        if ended is not None and id not in awaited and not run.abandoned:
            role.say(f"{run.command} on {run.host} {'done' if ended.ok else f'failed, {ended.text}'}")
    role.state.runs = left


def start_due(role: RoleRound) -> None:
    """Start the cron jobs that are due. Several missed times count as one; those of a pause are not made up for."""
    for name, command in role.declaration.commands.items():
        if command.schedule is None:
            continue
        due = due_time(command, role.now)
        known = role.state.cron.get(name)
        is_paused = role.state.pause_of(name) is not None or role.is_kept_quiet(name)
        if (next_at := next_time(command, role.now)) is not None:
            role.wake(next_at)
            if not is_paused:
                role.next_runs[name] = next_at
        if known is not None and (due <= known.last_ts or _has_run(role, name, known, due)):
            continue
        run = None
        unplaced_ts = None
        if known is not None and not is_paused:
            blocker = blocking_run(role, name)
            if role.now - due > command.start_deadline * 1000:
                role.say(f"{name} missed its time")
                unplaced_ts = known.unplaced_ts
            elif blocker is not None and role.state.runs[blocker].started_by is None:
                role.say(f"{name} skipped, the previous run has not finished")
            elif blocker is not None:
                # The run stays due. A manual run cannot replace it, because it may have other variables.
                due -= 1
                if known.last_ts != due:
                    role.say(f"{name} waits for the end of `manor run`")
            else:
                busy = {one.host for one in role.state.runs.values() if one.command == name and one.abandoned}
                alive = [host for host, node in role.nodes.items() if node.state == "alive" and host not in busy]
                hosts: Sequence[str | None] = [None] if command.on == "one" else alive
                ids = [start(role, name, role.state.slot, host=host, at=due) for host in hosts]
                run = next((id for id in ids if id is not None), None)
                if run is None:
                    # The run stays due until `start-deadline`.
                    due -= 1
                    unplaced_ts = known.unplaced_ts or role.now
                    if known.last_ts != due:
                        role.say(f"{name} cannot run: {why_not_startable(role, name, role.state.slot)}")
        role.state.cron = {**role.state.cron, name: Cron(last_ts=due, run=run, unplaced_ts=unplaced_ts)}


def _has_run(role: RoleRound, command: str, known: Cron, due: int) -> bool:
    """Return whether the last run was for this time, which comes again after the clock was set back."""
    return f"{known.run}.".startswith(f"{role.name}.{command}.{due // 1000}.")


def blocking_run(role: RoleRound, name: str) -> str | None:
    """Return the id of a run that holds up the command's next one, whether that is scheduled or manual.

    A command that runs on each node goes on without the dead ones.
    """
    command = role.declaration.commands[name]
    if command.overlap == "allow":
        return None
    for id, run in role.state.runs.items():
        if run.command == name and not (run.abandoned and command.on == "each"):
            return id
    return None


def describe_job(role: RoleRound, name: str, schedule: str | None) -> ScheduledJob:
    """Return when a command runs next, and what holds up a due run."""
    info = ScheduledJob(schedule=schedule, next_at=role.next_runs.get(name))
    known = role.state.cron.get(name)
    if known is None or name not in role.next_runs or name not in role.declaration.commands:
        return info
    if known.unplaced_ts is not None and not _able_nodes(role, name, role.state.slot):
        reported_at = known.unplaced_ts + _UNPLACED_GRACE_MS
        if role.now < reported_at:
            role.wake(reported_at)
        else:
            info = msgspec.structs.replace(info, unplaced_reason=why_not_startable(role, name, role.state.slot))
    blocker = blocking_run(role, name)
    if blocker is not None and role.state.runs[blocker].abandoned:
        info = msgspec.structs.replace(info, waits_for_node=role.state.runs[blocker].host)
    return info


def document(role: RoleRound) -> dict[str, list[dict[str, Any]]]:
    """Return the runs under way, by host name."""
    found: dict[str, list[dict[str, Any]]] = {}
    for id, run in sorted(role.state.runs.items()):
        if role.sandbox is not None and run.stored_by is None and outcome(role, id) is None:
            job = {
                "id": id,
                "sandbox": role.sandbox,
                "command": run.command,
                "args": run.args,
                "deadline": run.deadline_ts + _NEVER_MS * run.is_unlimited,
                **({"backup": run.backup} if run.backup is not None else {}),
                **({"manual": True} if run.started_by is not None else {}),
            }
            found.setdefault(run.host, []).append(job)
    return found


def _is_able(node: Node, role: RoleRound, image: str) -> bool:
    is_usable = node.state == "alive" and node.mode == "active" and node.reported
    return is_usable and role.can_run(node, image) and node.has_image(role.sandbox, image)


def _is_failing(node: Node, role: RoleRound) -> bool:
    """Return whether the node has failed to render the role.

    A job starts only once its role is rendered, which a full disk prevents.
    """
    return role.name in node.roles and not node.roles[role.name].ok


def _running(node: Node) -> int:
    return sum(job.status == "running" for job in node.jobs.values())


def due_time(command: Command, now: int) -> int:
    """Return the command's latest due time at or before `now`, in ms; 0 if there is none."""
    return 0 if command.schedule is None else cron.last_due(command.schedule, command.timezone, now) or 0


def next_time(command: Command, now: int) -> int | None:
    """Return the command's first due time after `now`, in ms; None if there is none."""
    return None if command.schedule is None else cron.next_due(command.schedule, command.timezone, now)
