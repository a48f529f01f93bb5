"""Run all config and host checks for lithos_check and lithos_switch."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from manor.config.loader import ConfigError, Problem
from manor.host.container import seccomp
from manor.host.container.launch import BWRAP, INIT
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos import process_config
from manor.lithos.errors import Fatal, NotFound
from manor.lithos.validation.image import image_findings
from manor.lithos.validation.machine_config import (
    Alternate,
    ConfiguredEntry,
    ConfiguredSandbox,
    locate_finding,
    read_configured,
)
from manor.lithos.validation.resolve import standalone_findings
from manor.lithos.validation.results import ConfigIssue, sandbox
from manor.lithos.validation.secrets import secret_findings

RELAXATIONS: Final = ("seccomp_profile", "capabilities", "pids_limit", "network")
LOOPBACK: Final = ("127.", "::1")
RESOLVED_CONF: Final = Path("/run/systemd/resolve/resolv.conf")  # the upstream servers of systemd-resolved


@dataclass(slots=True)
class Report:
    """Error and warning messages. `sandboxes` has each sandbox's own errors."""

    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    sandboxes: dict[str, list[str]] = field(default_factory=dict)

    @property
    def all_errors(self) -> list[str]:
        return [*self.errors, *(line for lines in self.sandboxes.values() for line in lines)]


def find_programs() -> None:
    """Raise NotFound unless bubblewrap and manor-init are installed."""
    for program, advice in ((BWRAP, "install the package `bubblewrap`"), (INIT, "install manor again")):
        if shutil.which(program) is None:
            raise NotFound(f"{program} is missing; {advice}")


def check(
    places: Places, alternate: Alternate | None, say: Callable[[str], None], *, keep_going: bool = False
) -> Report:
    """Check everything that `lithos_tree` would use. `say` receives verbose progress.

    With `keep_going`, an entry that cannot start is only a warning, because its instances report that themselves.
    """
    report = Report()
    try:
        find_programs()
    except Fatal as error:
        report.errors.append(str(error))
    configured = read_configured(places, alternate)
    if configured.error is not None:
        report.errors.append(str(configured.error))
    elif alternate is not None and alternate.sandbox not in configured.sandboxes:
        file = places.sandbox_file(alternate.sandbox)
        report.errors.append(f"there is no sandbox `{alternate.sandbox}`; make {file}")
    for configured_sandbox in configured.sandboxes.values():
        say(f"sandbox {configured_sandbox.name}: {places.effective_sandbox_file(configured_sandbox.name)}")
        errors, warnings = _check_sandbox(configured_sandbox, say, keep_going=keep_going)
        report.sandboxes[configured_sandbox.name] = list(dict.fromkeys(map(str, errors)))
        report.warnings += dict.fromkeys(map(str, warnings))
    if alternate is None and places.default_sandbox.exists():  # even while no role uses it
        try:
            process_config.read_default_sandbox(places.default_sandbox)
        except ConfigError as error:
            report.errors += [line for line in map(str, error.problems) if line not in report.all_errors]
    return report


def _check_sandbox(
    configured: ConfiguredSandbox, say: Callable[[str], None], *, keep_going: bool
) -> tuple[list[Problem], list[Problem]]:
    errors = [*configured.errors, *configured.objections]
    warnings = [*configured.all_warnings]
    if configured.document is not None:
        limits = configured.document.value
        for name in RELAXATIONS:
            if getattr(limits, name) != getattr(SandboxConfig(), name):
                say(f"sandbox {configured.name} relaxes or changes `{name.replace('_', '-')}`")
        for finding in _sandbox_findings(limits):
            (warnings if finding.warning else errors).append(configured.document.problem(finding.path, finding.text))
    for entry in configured.entries.values():
        if entry.container is not None:
            say(f"container config of {entry.name.entry}: {entry.entry.config} in {entry.entry.image}")
        # The caller has to try again for a missing image: its arrival does not reload the master.
        failures = warnings if keep_going and entry.has_image else errors
        failures.extend(entry.errors)
        for problem, is_warning in _host_problems(configured, entry):
            (warnings if is_warning else failures).append(problem)
    return errors, warnings


def _sandbox_findings(limits: SandboxConfig) -> Iterator[ConfigIssue]:
    for option in ("allow_users", "allow_groups"):
        if not getattr(limits, option) and not limits.own_ids:
            name = option.replace("_", "-")
            yield sandbox((option,), f"`{name}` is empty; nothing can start, so list the ids that may be used")
    if limits.seccomp_profile.startswith("/"):
        try:
            seccomp.check_profile(Path(limits.seccomp_profile), limits.kept_capabilities)
        except seccomp.BadProfile as error:
            yield sandbox(("seccomp_profile",), str(error), warning=isinstance(error.__cause__, PermissionError))
    if not Path(limits.image_dir).is_dir():
        yield sandbox(("image_dir",), f"`image-dir` {limits.image_dir} is not a directory", warning=True)
    if limits.network != "host":
        if shutil.which("nft") is None:
            yield sandbox(("network",), f"`{limits.network}` needs the program nft; install the package `nftables`")
        if only_loopback(limits.resolv_conf) and not RESOLVED_CONF.exists():
            text = f"{limits.resolv_conf} names only servers on loopback, which need a container with `networks`"
            yield sandbox(("resolv_conf",), f"{text}; for others, name another file", warning=True)


def only_loopback(resolv_conf: str) -> bool:
    """Return whether all name servers in the file are on loopback, out of reach from another network namespace."""
    try:
        words = [line.split() for line in Path(resolv_conf).read_text(errors="replace").splitlines()]
    except OSError:
        return False
    servers = [line[1] for line in words if line[:1] == ["nameserver"] and len(line) > 1]
    return bool(servers) and all(server.startswith(LOOPBACK) for server in servers)


def _host_problems(configured: ConfiguredSandbox, entry: ConfiguredEntry) -> Iterator[tuple[Problem, bool]]:
    """Run the host checks for an entry's first instance; the others give the same results."""
    for instance in entry.instances[:1]:
        for findings in (
            image_findings(instance, starting=False),
            secret_findings(instance.container, instance.limits, configured.name),
        ):
            for finding in findings:
                yield locate_finding(finding, configured, entry), finding.warning


def check_container_file(path: Path) -> tuple[list[str], list[str]]:
    """Return the errors and warnings of one container config by itself, without any host config."""
    problems: list[Problem] = []
    warnings: list[Problem] = []
    try:
        document = process_config.load_container_file(path, warn=warnings.append)
    except ConfigError as error:
        return [str(problem) for problem in error.problems], [str(problem) for problem in warnings]
    for finding in standalone_findings(document.value):
        (warnings if finding.warning else problems).append(document.problem(finding.path, finding.text))
    return [str(problem) for problem in problems], [str(problem) for problem in warnings]
