"""Back up what `manor env` stores: a snapshot of a project's entries after each change, which never expires.

Only restic encrypts it, so the recovery key is enough to read it. Older backups of volumes may need the older values.
"""

from __future__ import annotations

import hashlib
from functools import partial
from pathlib import Path
from typing import IO, Final

import msgspec

from manor.data.backup.continuous.jobs import Job, Outcome
from manor.data.backup.node import Node
from manor.data.backup.restic import Listed
from manor.host.journal import log
from manor.host.kernel.files import write_all
from manor.http.trust.keys import ClusterKeys
from manor.model.stored_env import EnvBackup, ProjectEnv
from manor.verwalter.env_file import FILE_NAME, KEY_PURPOSE, open_env

_TAG: Final = "manor-env"
_SNAPSHOT_FILE: Final = "env.json"
_RETRY_S: Final = 60.0


class EnvUploads:
    """Runs `back_up_envs` in a child process whenever the node's file or the repository has changed."""

    def __init__(self) -> None:
        self._job = Job(Outcome[None])
        self._uploaded: tuple[int, str] | None = None

    def start_if_changed(self, node: Node) -> None:
        if (outcome := self._job.collect()) is not None:
            if outcome.failure is not None:
                self._uploaded = None
                self._job.wait_for(_RETRY_S)
                log.error("the variables are not backed up: %s", outcome.failure.text)
            node.publish_env_failure(outcome.failure)
        if self._job.is_due and _env_file(node).exists():
            present = _env_file(node).stat().st_mtime_ns, node.config().repository_identity
            if present != self._uploaded:
                self._uploaded = present
                self._job.start(partial(back_up_envs, node))


def back_up_envs(node: Node) -> None:
    """Upload each project's entries, unless some node has done that."""
    projects = open_env(ClusterKeys.read().purpose(KEY_PURPOSE), _env_file(node).read_bytes()).projects
    restic = node.restic()
    known = {(tags.get("project"), tags.get("digest")) for tags in map(Listed.tag_values, restic.tagged(_TAG))}
    for project, env in projects.items():
        content = msgspec.json.encode(env)
        digest = hashlib.sha256(content).hexdigest()
        if env.live and (project, digest) not in known:
            tags = f"{_TAG},project={project},in={node.config().cluster},revision={env.revision},digest={digest}"
            words = ["backup", "--quiet", f"--host={node.name}", f"--tag={tags}", "--stdin"]
            restic.run_unlocking([*words, f"--stdin-filename={_SNAPSHOT_FILE}"], stream=partial(_write, content))


def list_env_backups(node: Node) -> list[EnvBackup]:
    """Return all projects' backups, oldest first. Of those that several nodes have uploaded, only the first counts."""
    found: dict[tuple[str, str], EnvBackup] = {}
    for listed in sorted(node.restic().tagged(_TAG), key=lambda listed: listed.time):
        tags = listed.tag_values()
        backup = EnvBackup(id=listed.id, project=tags["project"], cluster=tags["in"], revision=int(tags["revision"]))
        found.setdefault((backup.project, tags["digest"]), backup)
    return sorted(found.values(), key=lambda backup: backup.revision)


def read_env_backup(node: Node, id: str) -> ProjectEnv:
    contents: list[bytes] = []
    words = ["dump", "--no-lock", "--", id, f"/{_SNAPSHOT_FILE}"]
    # The variables are read through a pipe, so that they are never written to a file.
    node.restic().run(words, read=lambda output: contents.append(output.read()))
    return msgspec.json.decode(contents[0], type=ProjectEnv)


def _env_file(node: Node) -> Path:
    return node.schedule_file.with_name(FILE_NAME)


def _write(content: bytes, sink: IO[bytes]) -> None:
    # The pipe is unbuffered, so a single write may take only a part.
    write_all(sink.fileno(), content)
