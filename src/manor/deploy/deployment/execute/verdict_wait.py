"""Report or await the verdict on new releases."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from functools import partial

from manor.deploy.client import changes
from manor.deploy.client.conditions.verdict import Judged, NotWorse
from manor.deploy.client.timeouts import LEADER_WITHIN_S, SLOW_POLL_S
from manor.deploy.client.wait import now
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.session import Session
from manor.http.client import ClientError


def check_verdicts(session: Session, targets: Mapping[str, str]) -> None:
    """Say which versions the cluster would not roll back. Raises DeployFailed for a bad one."""
    for name, version in targets.items():
        with contextlib.suppress(ClientError):  # the deployment itself has succeeded
            lines = session.connection.wait(
                NotWorse(name, version), within_s=0, every_s=SLOW_POLL_S, unknown_within_s=0, error=partial(_fail, name)
            )
            for line in lines:
                session.display.say(line)


def await_verdicts(session: Session, targets: Mapping[str, str], watch_s: Mapping[str, float]) -> None:
    """Wait for the verdicts. Raises DeployFailed for a bad one. `watch_s` is that of `Judged`, by project."""
    began_at = now()
    for name, version in targets.items():
        lines = session.connection.wait(
            Judged(name, version, watch_s.get(name), began_at),
            within_s=0,
            every_s=SLOW_POLL_S,
            quiet_s=0,
            unknown_within_s=LEADER_WITHIN_S,
            error=partial(_fail, name),
        )
        for line in lines:
            session.display.say(line)


def _fail(project: str, text: str) -> DeployFailed:
    changes.forget(project)  # the text says what runs
    return DeployFailed(text)
