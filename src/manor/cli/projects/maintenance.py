"""`manor maintenance`: respond to a project's HTTP requests with a maintenance page."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.deploy.client import changes
from manor.deploy.deployment.execute.ingress_changes import wait_for_maintenance
from manor.deploy.deployment.execute.updates import apply_action
from manor.deploy.deployment.services import long_running
from manor.model.actions import SetMaintenance
from manor.model.ingress.maintenance import PAGE_BYTES_MAX

DEFAULT_PAGE: Final = Path("maintenance.html")
# An empty page is sent as a newline, because an empty text makes the leader keep the previous page.
_EMPTY_PAGE: Final = "\n"


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("mode", choices=("on", "off"), help="show the page, or forward requests again")
    add("names", metavar="SERVICE", nargs="*", help="services of this project (default: all)")
    add("--page", metavar="FILE", type=Path, help=f"the HTML to show (default: ./{DEFAULT_PAGE} if it exists)")


def _read_page(file: Path) -> str:
    try:
        with file.open("rb") as stream:
            content = stream.read(PAGE_BYTES_MAX + 1)
        if len(content) > PAGE_BYTES_MAX:
            raise ManorError(f"{file} exceeds {PAGE_BYTES_MAX // 1024} KiB; load its images from another site")
        return decode_text(content, "strict") or _EMPTY_PAGE
    except (OSError, UnicodeError) as error:
        raise ManorError(f"cannot read {file}: {error}; name an HTML file in UTF-8 with --page") from error


def _run(context: Context) -> None:
    options = context.options
    is_on = context.options.mode == "on"
    project, names = context.project.services(options.names)
    file = options.page or (DEFAULT_PAGE if DEFAULT_PAGE.is_file() else None)
    page = _read_page(file) if is_on and file else None
    long_running(context.connection.view(needs_leader=True), project, names)
    services = ", ".join(names) or "all services"
    with changes.attempt(project, f"{project}: maintenance is set to {options.mode} for {services}"):
        apply_action(context.connection, SetMaintenance(role=project, on=is_on, daemons=names, page=page))
    wait_for_maintenance(context.agent, project, names, is_on=is_on, page=page)
    print(f"{project}: maintenance is {options.mode} for {services}")


main = Command(
    "maintenance",
    "Respond to HTTP requests with a maintenance page and status 503. The services keep running.",
    _run,
    _arguments,
    project=True,
    interrupted="nothing was changed",
)
