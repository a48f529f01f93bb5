"""Scheduled volume backups: a job `backup-VOLUME` on the volume's node, then `backup-copy-VOLUME` on another.

Without a `command`, the volume is locked first, so that its services are stopped while it is archived. A backup that is
due waits for a running update, or for the volume's node. The nodes' side is `verwalter/backup_store.py`.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from manor.model import cron
from manor.model.declaration import Backup
from manor.model.role_state import Cron, Run
from manor.model.rules.node_usage import tie_value
from manor.model.rules.role import RoleRound
from manor.model.schedule import BackupJob
from manor.model.stored_backups import backup_name
from manor.model.volumes.pin import StoredBackup, VolumeLock
from manor.model.volumes.policy.copies import is_gone
from manor.verwalter.scheduler.roles import jobs

LOCK_ID: Final = "backup"
TIMEOUT_MS: Final = 3_600_000
STOP_WITHIN_MS: Final = 120_000  # then the job starts anyway, and fails because the volume is in use


def job_names(volume: str) -> tuple[str, str]:
    return f"backup-{volume}", f"backup-copy-{volume}"


def advance(role: RoleRound) -> None:
    schedules = {volume: one.schedule for volume, one in role.declaration.backups.items() if one.schedule}
    for volume in sorted({*schedules, *role.state.backups}):
        key, declared, known = (
            f"{role.sandbox}/{volume}",
            role.declaration.backups.get(volume),
            role.state.backups.get(volume),
        )
        if (
            declared
            and volume in schedules
            and (next_at := cron.next_due(schedules[volume], declared.timezone, role.now))
        ):
            role.next_runs |= dict.fromkeys(job_names(volume), next_at)
            role.wake(next_at)
        if known is None:
            role.state.backups[volume] = Cron(last_ts=role.now)
        elif known.run is not None:
            role.state.backups[volume] = _with_run(role, known, _follow(role, key, known.run))
        elif declared is None or volume not in schedules:
            unlock(role, key)
            del role.state.backups[volume]
        elif (cron.last_due(schedules[volume], declared.timezone, role.now) or 0) <= known.last_ts:
            unlock(role, key)
        elif _prepare(role, key, declared):
            role.state.backups[volume] = Cron(last_ts=role.now, run=_start(role, volume, declared))


def _with_run(role: RoleRound, known: Cron, run: str | None) -> Cron:
    """Record the current backup run.

    Times that came due during a backup are skipped, or a slow one would keep the volume's services stopped.
    """
    return known if run == known.run else Cron(last_ts=role.now, run=run)


def _prepare(role: RoleRound, key: str, declared: Backup) -> bool:
    """Return whether the backup can start now; stops the volume's services if it needs that."""
    pin = role.pins.get(key)
    node = None if pin is None else role.nodes.get(pin.host)
    if pin is None or node is None or node.state != "alive" or not pin.exists or is_gone(key, pin, role.nodes):
        unlock(role, key)
        return False
    if pin.lock is not None:
        give_up_at = pin.lock.until_ts - TIMEOUT_MS
        role.wake(give_up_at)
        return pin.lock.id == LOCK_ID and (pin.lock.stopped or bool(pin.lock.error) or role.now >= give_up_at)
    if role.state.update is not None or role.state.preparing_ts is not None:
        return False
    if not declared.command:
        lock = VolumeLock(id=LOCK_ID, reason="a backup", until_ts=role.now + STOP_WITHIN_MS + TIMEOUT_MS)
        role.pins[key] = replace(pin, lock=lock)
    return bool(declared.command)


def backup_daemons(role: RoleRound, volume: str, declared: Backup) -> list[str]:
    """Return the daemons in which the backup's command may run, the preferred one first."""
    daemons = sorted(role.state.slots[role.state.slot].daemons.items())
    return [declared.daemon] if declared.daemon else [name for name, setup in daemons if volume in setup.volumes]


def backup_instance(role: RoleRound, volume: str, declared: Backup) -> tuple[str, str] | None:
    """Return the host and lithos name of the instance in which the backup's command runs, if one is placed."""
    slot = role.state.slot
    for daemon in backup_daemons(role, volume, declared):
        for host, count in role.placed(daemon, slot).items():
            return host, role.instance_names(daemon, slot, host, count)[0]
    return None


def _start(role: RoleRound, volume: str, declared: Backup) -> str:
    host, instance = role.pins[f"{role.sandbox}/{volume}"].host, ""
    if declared.command:  # without an instance the job fails, and so shows as a problem
        host, instance = backup_instance(role, volume, declared) or (host, "")
    file = backup_name(role.now, role.state.clock_shift_ms, "dump" if declared.command else "tar.gz")
    job = BackupJob(
        volume=volume,
        file=file,
        keep=declared.keep,
        instance=instance,
        command=list(declared.command),
        volume_id=role.pins[f"{role.sandbox}/{volume}"].id,
    )
    return _add_run(role, job_names(volume)[0], host, job)


def _follow(role: RoleRound, key: str, id: str) -> str | None:
    """Return the run to wait for from now on: this one, the copy that follows it, or none."""
    if (ended := jobs.outcome(role, id)) is None:
        return id
    unlock(role, key)
    if not ended.ok or key not in role.pins:
        return None
    run, pin = role.state.runs[id], role.pins[key]
    job = msgspec.convert(run.backup, BackupJob)
    if job.source is not None:
        role.pins[key] = replace(
            pin, backups=[StoredBackup(ts=run.started_ts, file=job.file, hosts=[job.source, run.host])]
        )
        return None
    copied = [one for one in pin.backups if len(one.hosts) > 1]
    role.pins[key] = replace(pin, backups=[StoredBackup(ts=role.now, file=job.file, hosts=[run.host]), *copied])
    others = [node for node in role.nodes.values() if node.state == "alive" and node.host != run.host]
    if not others:
        return None
    target = min(others, key=lambda node: (node.mode != "active", tie_value(role.name, job.volume, node.host)))
    return _add_run(role, job_names(job.volume)[1], target.host, replace(job, source=run.host))


def _add_run(role: RoleRound, name: str, host: str, job: BackupJob) -> str:
    id = f"{role.name}.{name}.{role.now // 1000}"
    role.state.runs[id] = Run(
        command=name, host=host, started_ts=role.now, deadline_ts=role.now + TIMEOUT_MS, backup=msgspec.to_builtins(job)
    )
    role.say(f"run {name} on {host}")
    return id


def unlock(role: RoleRound, key: str) -> None:
    pin = role.pins.get(key)
    if pin is not None and pin.lock is not None and pin.lock.id == LOCK_ID:
        role.pins[key] = replace(pin, lock=None)
