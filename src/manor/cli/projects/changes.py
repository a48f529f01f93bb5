"""The options of the commands that change a project, and their call of `deployment/change.py`."""

from __future__ import annotations

from collections.abc import Callable

from manor.cli.runner import Context, Parser
from manor.client.connection import Connection
from manor.delivery.progress import LinesDisplay
from manor.deployment.change import apply_changes
from manor.deployment.options import ChangeOptions
from manor.deployment.plan.requests import Change
from manor.deployment.session import Session


def add_dry_run(parser: Parser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="print the plan, and change nothing")


def add_hazard_options(parser: Parser, hazards: str) -> None:
    add = parser.add_mutually_exclusive_group().add_argument
    add("--strict", action="store_true", help=f"fail {hazards}")
    add("-y", "--yes", action="store_true", help="only warn about that, also on a terminal")


def add_allow_empty(parser: Parser) -> None:
    text = "let this service's database start empty, this once, although it has data elsewhere; repeatable"
    parser.add_argument("--allow-empty", metavar="SERVICE", action="append", default=[], help=text)


def change_services(context: Context, change: Change, first: Callable[[], None] = lambda: None) -> None:
    """Apply a change that keeps the release. `first` runs once its plan is accepted."""
    session = Session(Connection(context.agent), LinesDisplay(), to_stderr=context.warn, is_running=context.is_running)
    apply_changes(session, [change], ChangeOptions.of(context.options), on_accepted=lambda _: first())
