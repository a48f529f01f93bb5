"""Subcommands that change something: most are actions, which the scheduler answers in its next round."""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any, Final

from manor.config.errors import ManorError
from manor.verwalter.ctl.session import BadUsage, Session, print_json

Options = argparse.Namespace
UPDATES: Final = {"start": "start_update", "force": "force_version", "pause": "pause", "resume": "resume",
                  "revert": "revert", "proceed": "proceed"}  # fmt: skip
NODES: Final = ("drain", "maintenance", "active", "forget")


class ActionRefused(ManorError):
    """no update of `site` is running"""


def act(session: Session, document: dict[str, Any]) -> None:
    answer = session.post("action", document)
    if session.json:
        print_json(answer)
    if isinstance(answer, dict) and answer.get("ok") is False:
        raise ActionRefused(str(answer.get("error")))
    if not session.json:
        print(answer.get("message") or "done" if isinstance(answer, dict) else "done")


def update(session: Session, options: Options) -> None:
    if options.what not in UPDATES:
        raise BadUsage(f"`update {options.role} {options.what}`: {', '.join(UPDATES)} would be right")
    if (options.version is not None) != (options.what in ("start", "force")):
        raise BadUsage("`start` and `force` need a version, the others have none")
    version = {} if options.version is None else {"version": options.version}
    act(session, {"role": options.role, "action": UPDATES[options.what], **version})


def scale(session: Session, options: Options) -> None:
    if options.count != "auto" and not options.count.isdecimal():
        raise BadUsage(f"`{options.count}`: a number or `auto` would be right")
    count = "auto" if options.count == "auto" else int(options.count)
    act(session, {"role": options.role, "action": "scale", "daemon": options.daemon, "count": count})


def restart(session: Session, options: Options) -> None:
    act(session, {"role": options.role, "action": "restart"})


def auto_update(session: Session, options: Options) -> None:
    if options.on not in ("on", "off"):
        raise BadUsage(f"`{options.on}`: `on` or `off` would be right")
    act(session, {"role": options.role, "action": "auto_update", "on": options.on == "on"})


def run(session: Session, options: Options) -> None:
    node = {} if options.node is None else {"node": options.node}
    act(session, {"role": options.role, "action": "run", "command": options.command, "args": options.args, **node})


def node(session: Session, options: Options) -> None:
    if options.what not in NODES:
        raise BadUsage(f"`node {options.name} {options.what}`: {', '.join(NODES)} would be right")
    document: dict[str, Any] = {"role": "_cluster", "action": f"{options.what}_node", "node": options.name}
    for name in ("deadline", "until"):
        if getattr(options, name) is not None:
            document[name] = int(1000 * (time.time() + getattr(options, name)))
    act(session, document)


def action(session: Session, options: Options) -> None:
    text = options.document
    try:
        document = json.loads(Path(text[1:]).read_bytes() if text.startswith("@") else text)
    except OSError as error:
        raise BadUsage(f"{error.filename}: {error.strerror}") from error
    except ValueError as error:
        raise BadUsage(f"the action is no JSON: {error}") from error
    act(session, document)


def rerender(session: Session, options: Options) -> None:
    """On one node, or on all that live and have them."""
    roles = session.get("roles")
    if unknown := [name for name in options.roles if name not in roles]:
        raise ActionRefused(f"there is no role `{unknown[0]}`; there are {', '.join(roles) or 'none'}")
    alive = [host for host, one in session.get("nodes").items() if one["state"] == "alive"]
    nodes = []
    for host in [options.node] if options.node else alive:
        here = [name for name in options.roles or roles if host in roles[name]["nodes"]]
        if here:
            session.post("render", {"roles": here}, host)
            nodes.append(host)
    if not nodes:
        raise ActionRefused("no such role is on a node that lives")
    print(f"the commands run now on {', '.join(nodes)}; `verwalter-ctl deployments` shows how it goes")


def forget_role(session: Session, options: Options) -> None:
    session.post("forget_role", {"role": options.role}, options.node)
    print("forgotten")


def resign(session: Session, _options: Options) -> None:
    session.post("resign", {})
    print("it steps down and does not stand again for a minute")
