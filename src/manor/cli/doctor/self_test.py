"""Run the self-test that `manor setup` ends with."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from manor.config.errors import visible
from manor.config.findings import Finding, Severity
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.proof import run_group, run_self_test
from manor.deploy.provision.remote import Remote, connection_errors
from manor.host.lithos_files.master_config import DEFAULT_MASTER_CONFIG
from manor.host.lithos_files.service_map_file import read_service_map
from manor.http.trust.keys import CLUSTER_KEY_FILE
from manor.lithos.process_config import ConfigError, read_master
from manor.lithos.self_test import protocol

# It is no option, because `manor doctor` examines nodes of any release.
SKIP_VARIABLE: Final = "MANOR_DOCTOR_SKIP_SELF_TEST"
_SEVERITIES: Final = {
    protocol.Outcome.FAILED: Severity.ERROR,
    protocol.Outcome.WARNING: Severity.WARNING,
    protocol.Outcome.SKIPPED: Severity.WARNING,
}


def check_members(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    members = {host.login: host for host in cluster.file.hosts if host.address}
    remotes = [remote for remote in remotes if remote.login in members]
    hosts = []
    for remote, error in zip(remotes, connection_errors(remotes), strict=True):
        if error is None:
            hosts.append(members[remote.login])
        else:
            yield Finding(Severity.WARNING, "skipped: SSH does not reach it", f"{remote.login}: self-test")
    for name, findings in run_self_test(cluster, hosts).items():
        yield from _convert(f"{name}: ", findings, is_tested=any(host.name == name for host in hosts))


def check_this_node() -> Iterator[Finding]:
    if SKIP_VARIABLE in os.environ or not (DEFAULT_MASTER_CONFIG.exists() and CLUSTER_KEY_FILE.exists()):
        return
    if os.geteuid() != 0:
        yield Finding(Severity.WARNING, "only root can start a container", "self-test", "run `sudo manor doctor`")
        return
    name = socket.gethostname()
    with contextlib.suppress(ConfigError, OSError, ValueError):  # the test itself reports these
        name = read_service_map(Path(read_master(DEFAULT_MASTER_CONFIG).value.services_file)).node or name
    command = [sys.executable, "-Im", "manor.lithos.commands.cmd", "--self-test"]
    yield from _convert("", run_group({name: command}, {name: None})[name], is_tested=True)


def _convert(prefix: str, findings: Sequence[protocol.CheckResult], *, is_tested: bool) -> Iterator[Finding]:
    for finding in findings:
        yield Finding(_SEVERITIES[finding.outcome], visible(finding.text), f"{prefix}{finding.check}")
    has_run = all(finding.check is not protocol.Check.CONTAINER for finding in findings)
    if is_tested and has_run and all(finding.outcome is not protocol.Outcome.FAILED for finding in findings):
        yield Finding(
            Severity.PASSED, f"a container passed {'the other' if findings else 'all'} checks", f"{prefix}self-test"
        )
