"""Validate and install a processes file: for `lithos_switch`, and in the master, which saves starting that program."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from manor.config.dialect import LITHOS
from manor.config.findings import warning_text
from manor.config.loader import read_bounded
from manor.host.kernel.files import write_whole
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.switch_request import SwitchRequest
from manor.lithos.errors import LithosError
from manor.lithos.master.bootstrap import require_sandbox
from manor.lithos.validation.machine_config import Alternate
from manor.lithos.validation.report import check


def install_processes(
    places: Places, request: SwitchRequest, complain: Callable[[str], None], say: Callable[[str], None] = lambda _: None
) -> None:
    """Replace a sandbox's processes file. `complain` gets the warnings and errors. Raises ManorError."""
    sandbox = request.sandbox
    require_sandbox(places, sandbox)
    text = read_bounded(Path(request.file), request.file, LITHOS)
    report = check(places, Alternate(sandbox, request.file, text), say, keep_going=request.keep_going)
    others = (line for name, lines in report.sandboxes.items() if name != sandbox for line in lines)
    for line in (*report.warnings, *others):
        complain(warning_text(line))
    if refusals := [*report.errors, *report.sandboxes.get(sandbox, ())]:
        complain("\n".join(refusals))
        raise LithosError("refused, nothing was changed")
    target = places.processes_file(sandbox)
    try:
        write_whole(target, text, durable=True)
    except OSError as error:
        raise LithosError(f"cannot write {target}: {error.strerror}") from error
    say(f"installed {target}")
