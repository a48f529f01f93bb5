"""The options of the commands that change a project, and their call of `deploy/deployment/change.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from manor.cli.runner import Context, Parser
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.session import Session
from manor.image_delivery.progress import LinesDisplay

if TYPE_CHECKING:
    from manor.deploy.deployment.plan.requests import Change


def add_dry_run(parser: Parser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="print the plan, and change nothing")


def add_hazard_options(parser: Parser, hazards: str) -> None:
    add = parser.add_mutually_exclusive_group().add_argument
    add("--strict", action="store_true", help="refuse a hazard without asking, also on a terminal")
    add("-y", "--yes", action="store_true", help=f"accept the hazards of this run, such as {hazards}")


def add_allow_empty(parser: Parser) -> None:
    text = "let this service's database start empty, this once, although it has data elsewhere; repeatable"
    parser.add_argument("--allow-empty", metavar="SERVICE", action="append", default=[], help=text)


def open_session(context: Context) -> Session:
    """Return the session of a command that keeps the release. Only its results go to standard output."""
    return Session(
        Connection(context.agent),
        LinesDisplay(reword=context.reword),
        to_stderr=context.note,
        is_running=context.is_running,
    )


def apply_change(context: Context, change: Change) -> None:
    """Plan, confirm, execute and verify a change that keeps the release."""
    from manor.deploy.deployment.change import (  # `manor deploy` connects before it imports them
        accept_changes,
        carry_out,
    )

    session = open_session(context)
    options = ChangeOptions.of(context.options)
    plans = accept_changes(session, [change], options)
    if not options.dry_run:
        carry_out(session, [change], plans, options)
