"""Run a first version's migrations.

There is nothing to roll back to. A native role's migration is tried again until it succeeds. A Compose project's is
tried as often as its `restart` says, and then waits for the next deployment.
"""

from __future__ import annotations

from typing import Final

from manor.model.rules.role import RoleRound
from manor.model.rules.waits import Wait, WaitKind
from manor.verwalter.scheduler.roles import jobs
from manor.verwalter.scheduler.roles.migrations import migrations_of
from manor.verwalter.scheduler.roles.update_steps import EVERYTHING, find_partner_migrations, is_up

# The backoff between the attempts doubles from the first value up to the second.
RETRY_MS: Final = (1_000, 10_000)


def prepare_first(role: RoleRound) -> bool:
    """Run a first version's migrations; True when they are done."""
    state, steps = role.state, role.declaration.steps
    while state.preparing_ts is not None:
        if (wait := find_partner_migrations(role)) is not None:
            role.wait = wait
            return False
        step = steps[state.preparing] if state.preparing < len(steps) else EVERYTHING
        if step.run is None:
            state.preparing_ts, state.preparing, state.preparing_run, state.preparing_tries = None, 0, None, 0
            return True
        ended = jobs.outcome(role, state.preparing_run) if state.preparing_run is not None else None
        if ended is not None and ended.ok:
            state.preparing, state.preparing_run = state.preparing + 1, None
            state.preparing_ts, state.preparing_tries = 0, 0
            continue
        if ended is not None and not _may_retry(role, step.run):
            state.preparing_run, state.preparing_errors = None, {step.run: ended.text}
        failure = state.preparing_errors.get(step.run) if ended is None else ended.text
        kind = WaitKind.FIRST_JOB if failure is None else WaitKind.FIRST_JOB_RETRY
        role.wait = Wait(kind, step.run, reason=failure or "")
        if state.preparing_errors or (state.preparing_run is not None and ended is None):
            return False
        if down := [daemon for daemon in role.declaration.commands[step.run].after if not is_up(role, daemon)]:
            role.wait = Wait(WaitKind.DEPENDENCY, down[0], step.run)
            return False
        if (earlier := jobs.find_unfinished_run(role, step.run)) is not None:
            role.wait = earlier
            return False
        retry_ts = state.preparing_ts + min(RETRY_MS[0] << min(state.preparing_tries, 10), RETRY_MS[1])
        if role.now < retry_ts:
            role.wake(retry_ts)
            return False
        state.preparing_run = jobs.start_step(role, step.run, state.slot)
        if state.preparing_run is None:
            role.wait = Wait(
                WaitKind.FIRST_JOB_NODE, step.run, reason=jobs.why_not_startable(role, step.run, state.slot)
            )
            # No timer is needed, because a node's report triggers the next round.
            return False
        state.preparing_ts, state.preparing_tries = role.now, state.preparing_tries + 1
        return False
    return True


def _may_retry(role: RoleRound, command: str) -> bool:
    release = role.release_in(role.state.slot)
    if release.project is None or command not in release.commands:
        return True
    limit = release.commands[command].max_retries
    return limit is None or role.state.preparing_tries <= limit


def needed_first(role: RoleRound) -> list[str]:
    """Return the daemons that start before a first version's migrations, because those depend on them.

    One that is ready already, because `manor run` has started it, keeps running too.
    """
    commands = migrations_of(role)[: role.state.preparing + 1]
    needed = [daemon for name in commands for daemon in role.declaration.commands[name].after]
    slot = role.state.slot
    ready = [name for name in role.declaration.daemons if role.is_serving(name, slot)]
    return role.declaration.with_dependencies([*needed, *ready])
