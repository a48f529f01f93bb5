"""`manor backup enable` and `disable`: check a repository, and store it in the cluster record."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import os
import re
import secrets
import shlex
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.cli.confirmation import confirm, report_hazards
from manor.cli.runner import Context, Parser
from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.config.units import parse_duration
from manor.data.backup.model import OFF_SITE, BackupFailed
from manor.data.backup.protocol import CheckRepository, InitRepository
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.backup_nodes import BackupNodes, call, upload_latest_writes
from manor.data.volume_operations.coverage import describe_left_out, describe_missed, fetch_coverage
from manor.deploy.client import changes
from manor.deploy.client.tables import span_ms
from manor.deploy.provision.credentials import require_current_release
from manor.deploy.provision.joining import in_parallel
from manor.deploy.provision.packages import install_restic
from manor.deploy.provision.remote import Remote
from manor.deploy.provision.ssh_nodes import SshNodes
from manor.deploy.provision.survey import Survey, publish, survey_cluster
from manor.host.backup_settings import (
    NEVER,
    S3_KEYS,
    WINDOW_S,
    BackupConfig,
    BackupSettings,
    Repository,
    sftp_destination,
)
from manor.host.kernel.files import write_whole
from manor.model.cron import schedule_problem

_SUBJECT: Final = "backups"
_WINDOW_MIN_S: Final = 3600.0
_WINDOW_MAX_S: Final = 365 * 86_400.0


def enable_arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("repository", metavar="REPOSITORY", help="s3:https://HOST/BUCKET, sftp:USER@HOST:/PATH or /DIRECTORY")
    add("--schedule", type=_schedule, help="a cron expression in UTC, or `every 6h` (default: 17 2 * * *)")
    add("--drill-schedule", type=_drill_schedule, help="the same for restore drills, or `never` (default: 47 4 * * 0)")
    add("--keep", type=_retention, help="the retention (default: last=3,daily=7,weekly=4,monthly=6)")
    text = "how long any moment can be restored, or `off` (default: 7d, or off if 1.0.0 or earlier has enabled backups)"
    add("--window", type=_window, help=text)
    add("--key-file", metavar="FILE", type=Path, help="the recovery key of an existing repository")
    add("--ssh-key", metavar="FILE", type=Path, help="for SFTP: a private key without a passphrase")
    add("--known-hosts", metavar="FILE", type=Path, help="for SFTP: the server's host key, from `ssh-keyscan`")
    add("-y", "--yes", action="store_true", help="accept a repository that is read-only, or has lost its backups")


def _schedule(text: str) -> str:
    if problem := schedule_problem(text):
        raise argparse.ArgumentTypeError(problem)
    return text


def _drill_schedule(text: str) -> str:
    return text if text == NEVER else _schedule(text)


def _window(text: str) -> float:
    with contextlib.suppress(ValueError):
        seconds = 0.0 if text == "off" else parse_duration(text)
        if text == "off" or _WINDOW_MIN_S <= seconds <= _WINDOW_MAX_S:
            return seconds
    raise argparse.ArgumentTypeError("write a duration from 1h to 365d, such as `7d`, or `off`")


def _describe_schedule(schedule: str) -> str:
    match schedule.split():
        case [minute, hour, "*", "*", "*"] if minute.isdecimal() and hour.isdecimal():
            return f"daily at {hour:0>2}:{minute:0>2}"
    return f"on the schedule `{schedule}`"


def _retention(text: str) -> dict[str, int]:
    parts = [re.fullmatch("(last|hourly|daily|weekly|monthly|yearly)=([0-9]{1,6})", part) for part in text.split(",")]
    if not all(parts):
        raise argparse.ArgumentTypeError("write counts of last, hourly, daily, weekly, monthly or yearly: `daily=7`")
    return {part[1]: int(part[2]) for part in parts if part}


def _read(file: Path | None, default: str) -> str:
    return default if file is None else decode_text(file.read_bytes()).replace("\r\n", "\n").strip()


def _repository(options: argparse.Namespace, known: Repository) -> Repository:
    """Return the repository that the command names.

    What the command line leaves out is taken from `known`. The key is empty if it is not known.
    """
    location = known.location
    if not location.startswith(("s3:", "sftp:", "/")) or re.match(r"s3:(\w+://)?[^/]*@", location):
        raise ManorError("write the repository as s3:https://HOST/BUCKET, sftp:USER@HOST:/PATH or /DIRECTORY")
    repository = replace(known, key=_read(options.key_file, known.key))
    if location.startswith("s3:"):
        given = {name: os.environ[name] for name in (*S3_KEYS, "AWS_DEFAULT_REGION") if os.environ.get(name)}
        repository = replace(repository, environment=known.environment | given)
        if not all(map(repository.environment.get, S3_KEYS)):
            raise ManorError(f"set {' and '.join(S3_KEYS)} to the credentials of the bucket")
    if location.startswith("sftp:"):
        sftp_destination(location)
        ssh_key, known_hosts = _read(options.ssh_key, known.ssh_key), _read(options.known_hosts, known.known_hosts)
        if not (ssh_key and known_hosts):
            raise ManorError("an SFTP repository needs --ssh-key and --known-hosts")
        if re.match(r"(ssh|ecdsa|sk)-\S+ AAAA", ssh_key):
            raise ManorError("--ssh-key names a public key; pass the private one, usually the file without `.pub`")
        repository = replace(repository, ssh_key=ssh_key, known_hosts=known_hosts)
    return repository


def _open_or_create(
    remote: Remote, repository: Repository, before_creating: Callable[[], None]
) -> tuple[Repository, bool]:
    """Open the repository, and also return whether it had to be created."""
    candidate = replace(repository, key=repository.key or secrets.token_hex(24))
    try:
        call(remote, CheckRepository(repository=candidate))
    except BackupFailed as error:
        if error.cause == "wrong_key" and not repository.key:
            raise ManorError("this repository exists already; pass its recovery key with --key-file") from error
        if error.cause == "wrong_key" and (pasted := re.search(r"recovery key: (\w+)", repository.key)):
            return _open_or_create(remote, replace(repository, key=pasted[1]), before_creating)
        if error.cause != "missing":
            raise
        before_creating()
        call(remote, InitRepository(repository=candidate))
        repeat = "repeat the command" if repository.key else "repeat the command with the recovery key in a --key-file"
        changes.made(_SUBJECT, f"the repository was created, but no backup goes there yet; {repeat}")
        print(f"created the repository {repository.location}")
        if not repository.key:
            print(f"recovery key: {candidate.key}")
            print("Keep it outside the cluster. It is not shown again, and no backup opens without it.", flush=True)
        return candidate, True
    return candidate, False


def _accept(context: Context, hazards: Sequence[str]) -> None:
    refusal = report_hazards(hazards, context.note)
    if refusal is not None and not context.options.yes:
        confirm(refusal=refusal)


def enable(context: Context) -> None:
    options, cluster = context.options, context.cluster
    survey = survey_cluster(SshNodes(cluster), cluster.file)
    record = require_current_release(survey)
    known = Repository(location=options.repository, key="")
    before = record.backups.config or BackupConfig(repository=known, cluster=record.id, window_s=WINDOW_S)
    repository = _repository(options, before.repository if before.repository.location == known.location else known)
    remotes = [cluster.remote(survey.logins[name]) for name in survey.configured]
    in_parallel(lambda remote: install_restic(remote, context.display), remotes)
    is_same_location = before.repository.location == repository.location
    was_here = is_same_location and bool(before.repository.key)
    loss = f"the earlier backups are no longer at {repository.location}; check that its disk is mounted"
    vanished = [loss] if was_here else []
    repository, is_new = _open_or_create(remotes[0], repository, partial(_accept, context, vanished))
    try:
        found = in_parallel(lambda remote: call(remote, CheckRepository(repository=repository)), remotes)
    except BackupFailed as error:
        raise ManorError(f"{error}; every node must reach the same repository, so backups are unchanged") from error
    if len({response.id for response in found}) > 1:
        raise ManorError(f"the nodes have different repositories at {repository.location}; share one between them")
    hazards = [] if is_new or before.repository_id in ("", found[0].id) else vanished
    if unwritable := next((response.unwritable for response in found if response.unwritable), None):
        hazards.append(f"you could restore, but not back up: {unwritable.text}")
    _accept(context, hazards)
    if any(response.forbids_deletion for response in found):
        context.warn(
            "the repository forbids deletion, so old backups stay and each upload gets slower; let the credentials"
            " delete (`s3:DeleteObject`), and remove any bucket lock"
        )
    if (place := found[0].place) != OFF_SITE:
        context.warn(f"the repository is on {place}, and would be lost with it; use S3 or SFTP on another machine")
    schedule, keep = options.schedule or before.schedule, options.keep or before.keep
    window_s = before.window_s if getattr(options, "window", None) is None else options.window
    config = BackupConfig(
        repository=repository,
        cluster=record.id,
        repository_id=found[0].id,
        schedule=schedule,
        keep=keep,
        window_s=window_s,
    )
    was_unidentified = record.backups.config is not None and not before.repository_id
    config = replace(config, is_recreated=is_same_location and (before.is_recreated or (is_new and was_unidentified)))
    key_directory = cluster.directory if cluster.directory.is_dir() else Path.home()
    if not is_same_location and before.repository_id != config.repository_id:
        key_file = _save_key(key_directory, before.repository.key)
        command = shlex.join(["manor", "backup", "enable", before.repository.location, "--key-file", str(key_file)])
        context.warn(f"this replaces another repository, whose backups are not copied; to use them, run `{command}`")
    elif before.repository.key not in ("", repository.key):
        context.warn(f"the recovery key changes; the old one is in {_save_key(key_directory, before.repository.key)}")
    unreached = _store(context, survey, replace(config, drill_schedule=options.drill_schedule or before.drill_schedule))
    changes.made(_SUBJECT, "backups are enabled")
    if repository.key == before.repository.key and options.key_file is None:
        print(f"the recovery key is unchanged, and saved in {_save_key(key_directory, repository.key)}")
    coverage = fetch_coverage(BackupNodes(VolumeAccess(cluster, context.agent, context.note)))
    missed = describe_missed(coverage)
    for key, pin in coverage.covered.items():
        if pin.host in unreached:
            missed.append(f"{key} gets no backup: {pin.host} lacks the settings")
    for line in (*describe_left_out(coverage), *missed):
        print(line)
    subject = "every other volume" if missed or coverage.left_out else "every volume"
    verb = "is to be" if unwritable else "is"
    print(f"{subject} {verb} backed up {_describe_schedule(schedule)} (UTC); `manor backup now` takes a backup at once")
    if not window_s:
        print("only those backups can be restored; with `--window 7d`, any moment of the last week can")
    else:
        start = "once the repository can be written" if unwritable else "now"
        print(f"continuous backups begin {start}, and keep {span_ms(1000 * window_s)}; `manor backup list` shows them")
    if missed:
        raise ManorError(f"not every volume is backed up: {missed[0]}")


def _save_key(directory: Path, key: str) -> Path:
    """Save a recovery key on this computer, because the nodes may have the only copy."""
    file = directory / f"recovery-key-{hashlib.sha256(key.encode()).hexdigest()[:8]}"
    write_whole(file, f"{key}\n".encode(), mode=0o600)
    return file


def disable(context: Context) -> None:
    if not context.options.yes:
        raise ManorError("the nodes will forget the recovery key; check that you have it, and confirm with --yes")
    survey = survey_cluster(SshNodes(context.cluster), context.cluster.file)
    upload_latest_writes([survey.logins[name] for name in survey.configured], context.cluster.remote)
    _store(context, survey, None)
    print("backups are disabled; the repository keeps the existing ones")


def _store(context: Context, survey: Survey, config: BackupConfig | None) -> Collection[str]:
    """Give the nodes the settings, and return those that did not get them."""
    record = require_current_release(survey)
    settings = BackupSettings(config=config, serial=record.backups.serial + 1)
    unreached = publish(SshNodes(context.cluster), survey, replace(record, backups=settings))
    for name, reason in unreached.items():
        context.warn(f"{reason}; run `manor setup` when {name} is back")
    return unreached
