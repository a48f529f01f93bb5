"""Operator actions: update, rollback, scale, restart and run for a role; drain, maintenance and forget for a node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from manor.config.units import parse_duration
from manor.model.allowed_domains import DomainAllowance, is_exact_domain
from manor.model.ingress.maintenance import EVERY_SERVICE, PAGE_BYTES_MAX, Maintenance
from manor.model.role_state import ClusterState, Failure, Mode, Override, RoleState, Update, schedule_key
from manor.model.rules import one_writer
from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.model.schedule import COUNT_MAX
from manor.model.versions import version_key
from manor.verwalter.scheduler.roles import backups, database_stores, jobs, rollback, slots
from manor.verwalter.scheduler.roles.data_checks import request_observation
from manor.verwalter.scheduler.roles.migrations import unmigrated_volumes
from manor.verwalter.scheduler.roles.unready_successors import awaits_fix
from manor.verwalter.scheduler.roles.volume_hazards import hazards_of_action

Action = Mapping[str, Any]


class ActionRefused(Exception):
    """Produces the response `{"ok": false, "error": …}`. No state has changed."""


class HazardsNotAccepted(ActionRefused):
    """Adds `hazards` to the response. The client may repeat the action with them as `accepted_hazards`."""

    def __init__(self, hazards: list[str]) -> None:
        super().__init__(hazards[0])
        self.hazards = hazards


class JobIsRunning(ActionRefused):
    """Adds `running`, the id of that run, to the response. The client may repeat the action when it has ended."""

    def __init__(self, text: str, run_id: str) -> None:
        super().__init__(text)
        self.run_id = run_id


def apply(role: RoleRound, action: Action) -> str:
    """Change the role's state; the text for the answer and the change log. Raises ActionRefused."""
    name = action.get("action")
    handler = _ACTIONS.get(name) if isinstance(name, str) else None
    if handler is None:
        raise ActionRefused(f"unknown action `{name}`; known are {', '.join(f'`{one}`' for one in _ACTIONS)}")
    for key in ("daemon", "version", "command", "node"):
        if not isinstance(action.get(key, ""), str | None):
            raise ActionRefused(f"`{key}` has to be a string")
    may_start_empty = action.get("allow_empty") or []
    if not isinstance(may_start_empty, list) or not all(isinstance(daemon, str) for daemon in may_start_empty):
        raise ActionRefused("`allow_empty` has to be a list of daemons")
    found = hazards_of_action(role, action, rollback.rollback_target(role))
    hazards = [hazard.message for hazard in found if not hazard.is_waived_by(may_start_empty)]
    if "accepted_hazards" not in action:  # the client cannot ask its user, so it is warned, as a script is
        warnings = hazards
    else:
        _require_accepted(hazards, action["accepted_hazards"])
        warnings = []
    text = handler(role, action)
    if may_start_empty and name in ("start_update", "force_version", "rollback", "allow_empty"):
        database_stores.allow_empty(role, may_start_empty)
    return "; warning: ".join([text, *warnings])


def _require_accepted(hazards: list[str], accepted: object) -> None:
    if not isinstance(accepted, list):
        raise ActionRefused("`accepted_hazards` has to be a list: empty, or the `hazards` of an earlier response")
    if any(hazard not in accepted for hazard in hazards):
        raise HazardsNotAccepted(hazards)


def _start_update(role: RoleRound, action: Action) -> str:
    version, state = _usable(role, action.get("version")), role.state
    if state.update is not None and state.update.switched_ts is not None:
        slots.finish(role, state.update.target)  # the old side of a blue-green update has had its time
    if state.update is not None and state.update.backward and slots.is_lost(role):
        slots.finish(role, state.update.source)
    if version not in (state.version, role.incoming_version) and _can_only_go_forward(role, version):
        has_come_up = not awaits_fix(role)
        _force_version(role, {"version": role.incoming_version})
        if not has_come_up:  # so that no rollback leads to it
            slots.reject(role, state.version, Failure(ts=role.now, reason=f"replaced by {version}", manual=True))
    if state.update is not None and slots.has_served(role):
        source, target = (state.slots[slot].version for slot in (state.update.source, state.update.target))
        if state.update.backward:
            raise ActionRefused(f"a rollback to {source} is running; wait until it ends, or see `manor status`")
        remedy = f"revert it with `manor rollback -p {role.name}`, or wait for its end"
        raise ActionRefused(f"an update to {target} is running; {remedy}")
    if version == state.version:
        raise ActionRefused(f"{version} is the current version already; `restart` replaces its instances")
    state.failed = {name: one for name, one in state.failed.items() if name != version}
    text = f"update {state.version} -> {version}"
    slots.begin(role, version)
    return text


def _can_only_go_forward(role: RoleRound, version: str) -> bool:
    """Return whether an update has failed, and a rollback might harm the data or take it away from a service."""
    update = role.state.update
    if role.incoming_version is not None and awaits_fix(role):
        return version_key(version) > version_key(role.incoming_version)
    if update is None or update.paused_ts is None or update.reason is None or role.incoming_version is None:
        return False
    return rollback.volume_obstacle(role, role.state.version) is not None


def _force_version(role: RoleRound, action: Action) -> str:
    version, state = _usable(role, action.get("version")), role.state
    slot = "b" if state.slot == "a" else "a"
    if state.update is not None and state.slots[state.update.target].version == version:
        slot = state.update.target
    if state.update is not None and role.incoming_version not in (None, version, state.version):
        abandoned = Failure(ts=role.now, reason=f"replaced by {version}", manual=True)
        slots.reject(role, state.slots[state.update.target].version, abandoned)
    state.preparing_ts, state.preparing_run = None, None
    slots.replace(
        role,
        slot,
        version,
        restart=role.declaration.daemons if version == state.version and state.update is None else (),
    )
    return f"version set to {version} at once"


def _running(role: RoleRound) -> Update:
    if role.state.update is None:
        raise ActionRefused("no update is running")
    return role.state.update


def _pause(role: RoleRound, _action: Action) -> str:
    update = _running(role)
    if update.paused_ts is not None or update.switched_ts is not None:
        raise ActionRefused(
            "the update is paused already" if update.paused_ts is not None else "the update has switched over"
        )
    update.paused_ts, update.reason = role.now, None
    return "update paused"


def _resume(role: RoleRound, _action: Action) -> str:
    update = _running(role)
    if update.paused_ts is None:
        raise ActionRefused("the update is not paused")
    update.paused_ts, update.reason, update.run, update.goal_ts = None, None, None, role.now
    return "update resumed"


def _revert(role: RoleRound, _action: Action) -> str:
    update = _running(role)
    if update.backward:
        raise ActionRefused("the update is being rolled back already")
    source = role.state.slots[update.source].version
    rollback.revert_update(role, None)
    return f"back to {source}"


def _rollback(role: RoleRound, action: Action) -> str:
    """Roll the role back.

    `version`, if given, is where the caller expects it to lead: a repeated request then does not go further.

    With `exact`, it leads to `version` even if that is not the previous one.
    """
    state, target, expected = role.state, rollback.rollback_target(role), action.get("version")
    if expected == state.version and expected != target and role.incoming_version in (None, expected):
        return f"{expected} is the current version already"
    if action.get("exact") is True and expected != target:
        return _rollback_to(role, _usable(role, expected))
    if target is None:
        raise ActionRefused(f"no good version served before {state.version}; start an update to a version by its name")
    if expected not in (None, target):
        raise ActionRefused(f"a rollback would lead to {target} now, not to {expected}")
    if state.update is None:
        _require_images(role, target)
    rollback.roll_back(role)
    return f"rollback to {target}"


def _allow_empty(role: RoleRound, action: Action) -> str:
    """Only check `version`: `apply` grants `allow_empty`, as it does with the start of an update."""
    version = database_stores.starting_version(role)
    if action.get("version") != version or not action.get("allow_empty"):
        raise ActionRefused(f"name the daemons as `allow_empty`, and as `version` the one that is starting, {version}")
    return f"{', '.join(action['allow_empty'])} of {version} may start empty"


def _observe_data(role: RoleRound, _action: Action) -> str:
    if role.state.data_check is None:
        raise ActionRefused("no earlier release has a fingerprint to compare with")
    request_observation(role)
    return "fingerprint of the data requested"


def _dismiss(role: RoleRound, _action: Action) -> str:
    role.state.dismissed_ts = role.now
    return f"stays on {role.state.version}; earlier rollbacks are dismissed"


def _rollback_to(role: RoleRound, version: str) -> str:
    if role.state.update is not None and role.state.update.rollback and version == role.state.version:
        return _revert(role, {})
    if role.state.update is not None:
        raise ActionRefused("an update is running; wait until it ends")
    _require_images(role, version)
    if version not in slots.history(role):
        is_older = version_key(version) < version_key(role.state.version)
        text = _start_update(role, {"version": version})
        if is_older:  # its migrations may not know the schema; those of a newer one may not have run yet
            _skip_steps(role)
        return text
    rollback.roll_back_to(role, version)
    return f"rollback to {version}"


def _skip_steps(role: RoleRound) -> None:
    if role.state.update is not None:
        role.state.update.step = len(role.declaration.steps)


def _require_images(role: RoleRound, version: str) -> None:
    for setup in role.new_slot(version).daemons.values():
        if not any(not node.reported or node.has_image(role.sandbox, setup.image) for node in role.nodes.values()):
            raise ActionRefused(f"no node has the image {setup.image} of {version} any more; deploy that code again")


def _proceed(role: RoleRound, _action: Action) -> str:
    update = _running(role)
    if not update.is_holding:
        raise ActionRefused("the update is not waiting at a `hold`")
    update.proceed = True
    return "update proceeds"


def _auto_update(role: RoleRound, action: Action) -> str:
    on = action.get("on")
    if not isinstance(on, bool):
        raise ActionRefused("`on` has to be true or false")
    role.state.auto_update = (on, role.now)
    return f"automatic updates {'on' if on else 'off'}"


def _scale(role_round: RoleRound, action: Action) -> str:
    """Set the `count` of one `daemon`, or all `counts` or none of them."""
    if "counts" not in action:
        return _set_count(role_round, action)
    counts = action["counts"]
    if not isinstance(counts, Mapping) or not counts:
        raise ActionRefused('`counts` has to be an object such as {"web": 3, "worker": "auto"}')
    before = role_round.state.overrides
    try:
        return "; ".join(_set_count(role_round, {**action, "daemon": name, "count": counts[name]}) for name in counts)
    except ActionRefused:
        role_round.state.overrides = before
        raise


def _set_count(role: RoleRound, action: Action) -> str:
    name, count = action.get("daemon"), action.get("count")
    if name not in role.declaration.daemons and name in role.declaration.commands:
        return _switch_schedule(role, name, action)
    if name not in role.declaration.daemons:
        raise ActionRefused(f"unknown daemon `{name}`; known are {', '.join(role.declaration.daemons) or 'none'}")
    if count != "auto" and (isinstance(count, bool) or not isinstance(count, int) or not 0 <= count <= COUNT_MAX):
        raise ActionRefused(f"count `{count}` is not a number from 0 to {COUNT_MAX}, nor `auto`")
    database = one_writer.pinned_database(role, name)
    if database is not None and isinstance(count, int) and count > 1:
        raise ActionRefused(one_writer.scaling_refusal(name, database))
    override = Override(count=None if count == "auto" else count, ts=role.now, by=str(action.get("by") or ""))
    role.state.overrides = {**role.state.overrides, name: override}
    return f"{name} as declared" if count == "auto" else f"{name} scaled to {count}"


def _switch_schedule(role_round: RoleRound, command: str, action: Action) -> str:
    """Pause a scheduled job with the count 0, or resume it with `auto`."""
    if role_round.declaration.commands[command].schedule is None:
        raise ActionRefused(f"`{command}` is a job without a schedule, so it has nothing to scale or pause")
    if action.get("count") not in (0, "auto"):
        raise ActionRefused(f"`{command}` is a scheduled job; the count 0 pauses it, and `auto` resumes it")
    pauses = action["count"] == 0
    override = Override(count=0 if pauses else None, ts=role_round.now, by=str(action.get("by") or ""))
    role_round.state.overrides = {**role_round.state.overrides, schedule_key(command): override}
    return f"{command} {'paused' if pauses else 'resumed'}"


def _maintenance(role: RoleRound, action: Action) -> str:
    """Switch maintenance mode on or off. Without `daemons` it concerns all, also those of later versions."""
    on, names, page = action.get("on"), action.get("daemons") or [], action.get("page")
    if not isinstance(on, bool):
        raise ActionRefused("`on` has to be true or false")
    if not isinstance(names, list) or not all(
        isinstance(name, str) and name in role.declaration.daemons for name in names
    ):
        raise ActionRefused(f"`daemons` has to be a list of these: {', '.join(role.declaration.daemons) or 'none'}")
    if page is not None and (not isinstance(page, str) or len(page.encode()) > PAGE_BYTES_MAX):
        raise ActionRefused(f"`page` has to be a text of at most {PAGE_BYTES_MAX} bytes")
    before = role.state.maintenance
    if on:
        services = {*before.services, *names} if names else {EVERY_SERVICE}
    else:
        services = set(filter(before.covers, role.declaration.daemons)) - set(names or role.declaration.daemons)
    page = (page or before.page) if services else None
    role.state.maintenance = Maintenance(ts=role.now, services=tuple(sorted(services)), page=page)
    return f"maintenance {'on' if on else 'off'} for {', '.join(names) or 'all daemons'}"


def _restart(role: RoleRound, action: Action) -> str:
    state, daemon = role.state, action.get("daemon")
    if daemon is not None and daemon not in role.declaration.daemons:
        raise ActionRefused(f"unknown daemon `{daemon}`; known are {', '.join(role.declaration.daemons) or 'none'}")
    if state.update is not None:
        raise ActionRefused("an update is running; wait until it ends")
    slots.begin(role, state.version, restart=role.declaration.daemons if daemon is None else (daemon,))
    if daemon is not None and (update := role.state.update) is not None:
        update.step = len(role.declaration.steps)  # the same code needs no migration and no canary
    return f"restart of {daemon or state.version}"


def _migrate(role: RoleRound, action: Action) -> str:
    """Run the migrations of the current `version` again, if a volume's content was replaced since they ran."""
    state = role.state
    if action.get("version") != state.version:
        raise ActionRefused(f"the current version is {state.version}; deploy again")
    if not unmigrated_volumes(role):
        return "the migrations have run already"
    if state.update is not None and state.update.switched_ts is not None:
        slots.finish(role, state.update.target)  # the old side of a blue-green update has had its time
    if state.update is not None and state.update.backward and slots.is_lost(role):
        slots.finish(role, state.update.source)  # it may be down for lack of these migrations
    if state.preparing_ts is not None or (state.update is not None and state.update.only_migrations):
        return "the migrations are running already"
    if state.update is not None:
        raise ActionRefused("an update is running; wait until it ends")
    slots.begin(role, state.version)
    if (update := role.state.update) is not None:
        update.only_migrations = True
    return f"migrations of {state.version}"


def _remove(role: RoleRound, _action: Action) -> str:
    state = role.state
    for volume in state.backups:
        backups.unlock(role, f"{role.sandbox}/{volume}")
    versions = list(dict.fromkeys([*role.versions.newest_first, *(slot.version for slot in state.slots.values())]))
    role.state = RoleState(
        version=state.version, version_ts=role.now, slots={}, hosts=state.hosts, stores=state.stores, removed=versions
    )
    return "removed"


def _run(role: RoleRound, action: Action) -> str:
    command, args, host = action.get("command"), action.get("args") or [], action.get("node")
    if command not in role.declaration.commands:
        raise ActionRefused(f"unknown command `{command}`; known are {', '.join(role.declaration.commands) or 'none'}")
    if not isinstance(args, list) or not all(isinstance(word, str) for word in args):
        raise ActionRefused("`args` has to be a list of strings")
    if host is not None and host not in role.nodes:
        raise ActionRefused(f"unknown node `{host}`")
    id = jobs.start(role, command, role.state.slot, args=args, host=host)
    if id is None:
        raise ActionRefused(f"cannot run {command}: {jobs.why_not_startable(role, command, role.state.slot)}")
    return id


def _claim_run(role: RoleRound, action: Action) -> str:
    """Reserve a job for a run that the client starts with `lithos_cmd --job=ID --keep-result`. Return that id."""
    command = action.get("command")
    host = action.get("node")
    if command not in role.declaration.commands:
        raise ActionRefused(f"unknown command `{command}`; known are {', '.join(role.declaration.commands) or 'none'}")
    if host is None or host not in role.nodes:
        raise ActionRefused(f"unknown node `{host}`")
    blocker = jobs.blocking_run(role, command)
    if blocker is None:
        return jobs.claim(role, command, host, str(action.get("by") or "another user"))
    run = role.state.runs[blocker]
    text = f"{run.started_by or 'the scheduler'} has started `{command}` on {run.host}"
    if run.host in role.nodes and role.nodes[run.host].state == "dead":
        text += f", which is down (if it is gone for good: `manor node forget {run.host}`)"
    raise JobIsRunning(text, blocker)


def _usable(role: RoleRound, version: object) -> str:
    if isinstance(version, str) and version in role.versions.usable:
        if role.is_setup_release(version) and not role.is_setup_release(role.state.version):
            raise ActionRefused(f"{version} was made for `manor run`, and would stop the services that are deployed")
        return version
    if version in role.versions.bad:
        raise ActionRefused(f"version {version} cannot be used: {role.versions.bad[str(version)]}")
    raise ActionRefused(f"unknown version `{version}`; known are {', '.join(role.versions.newest_first) or 'none'}")


_ACTIONS: dict[str, Callable[[RoleRound, Action], str]] = {
    "start_update": _start_update,
    "force_version": _force_version,
    "pause": _pause,
    "resume": _resume,
    "revert": _revert,
    "rollback": _rollback,
    "observe_data": _observe_data,
    "dismiss": _dismiss,
    "allow_empty": _allow_empty,
    "proceed": _proceed,
    "auto_update": _auto_update,
    "scale": _scale,
    "maintenance": _maintenance,
    "restart": _restart,
    "migrate": _migrate,
    "remove": _remove,
    "run": _run,
    "claim_run": _claim_run,
}


# The cluster.


def apply_to_cluster(cluster: ClusterState, nodes: Mapping[str, Node], action: Action, now: int) -> str:
    """Apply an action on nodes. Raises ActionRefused."""
    name, host = action.get("action"), action.get("node")
    if name not in ("drain_node", "maintenance_node", "active_node", "forget_node"):
        raise ActionRefused(
            f"unknown action `{name}`; known are `drain_node`, `maintenance_node`, `active_node`, `forget_node`"
        )
    if not isinstance(host, str) or host not in nodes:
        raise ActionRefused(f"unknown node `{host}`; known are {', '.join(nodes)}")
    by = str(action.get("by") or "")
    if name == "forget_node":
        if nodes[host].state in ("alive", "unmanaged"):
            raise ActionRefused(f"{host} is alive; stop its verwalter first, or use `manor node remove`")
        cluster.forget(nodes[host].names, now)
        if volumes := ", ".join(cluster.volumes_on(host)):
            return f"{host} is forgotten; the services of {volumes} wait until you restore the data"
        return f"{host} is forgotten"
    if name == "drain_node":
        mode = Mode(mode="drain", ts=now, until_ts=_time(action.get("deadline"), now), by=by)
    elif name == "maintenance_node":
        mode = Mode(mode="maintenance", ts=now, until_ts=_time(action.get("until"), now), by=by)
    else:
        mode = Mode(mode="active", ts=now, by=by)
    cluster.modes = dict(sorted({**cluster.modes, host: mode}.items()))
    return f"{host} is {'active' if mode.mode == 'active' else f'in {mode.mode}'}"


def allow_domain(cluster: ClusterState, action: Action, now: int) -> str:
    """Let a project serve a domain below another's wildcard; without a project, none. Raises ActionRefused."""
    domain = action.get("domain")
    project = action.get("project")
    if not isinstance(domain, str) or not is_exact_domain(domain):
        raise ActionRefused("`domain` has to be a domain in lower case, without a wildcard")
    if not isinstance(project, str | None):
        raise ActionRefused("`project` has to be a string, or null to revoke the domain")
    cluster.allowed_domains = {**cluster.allowed_domains, domain: DomainAllowance(role=project, ts=now)}
    return f"{project or 'no project'} may serve {domain} below another project's wildcard"


def _time(value: object, now: int) -> int | None:
    """Parse a time into ms since 1970: such a number, `1h` from now, or `2027-01-01T12:00Z`."""
    if value is None or (isinstance(value, int) and not isinstance(value, bool)):
        return value
    try:
        return now + int(parse_duration(str(value)) * 1000)
    except (ValueError, OverflowError):
        pass
    try:
        moment = datetime.fromisoformat(str(value))
    except ValueError:
        raise ActionRefused(f"`{value}` is not a time; for example `1h` or `2027-01-01T12:00Z`") from None
    return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)


def update_node_modes(cluster: ClusterState, busy: set[str], now: int, say: Callable[[str], None]) -> None:
    """End expired maintenance, and record which draining nodes are empty."""
    for host, mode in list(cluster.modes.items()):
        if mode.mode == "maintenance" and mode.until_ts is not None and now >= mode.until_ts:
            cluster.modes[host] = Mode(mode="active", ts=now)
            say(f"{host} is active again")
        elif mode.mode == "drain" and mode.drained != (host not in busy):
            cluster.modes[host] = msgspec.structs.replace(mode, drained=host not in busy)
            say(f"{host} is {'empty' if host not in busy else 'no longer empty'}")
