"""Subcommands that change something. Most send an action, which the scheduler handles in its next round."""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any, Final

from manor.config.errors import ManorError
from manor.verwalter.ctl.session import BadUsage, Session, print_json
from manor.verwalter.models import NodeInfo, RoleInfo

Options = argparse.Namespace
UPDATES: Final = {"start": "start_update", "force": "force_version", "pause": "pause", "resume": "resume",
                  "revert": "revert", "proceed": "proceed", "rollback": "rollback"}  # fmt: skip
NODES: Final = ("drain", "maintenance", "active", "forget")


class ActionRefused(ManorError):
    """The scheduler or the node rejected the request."""


def act(session: Session, document: dict[str, Any]) -> None:
    answer = session.client.send_action(document)
    if session.json:
        print_json(answer)
    if isinstance(answer, dict) and answer.get("ok") is False:
        raise ActionRefused(str(answer.get("error")))
    if not session.json:
        print(answer.get("message") or "done" if isinstance(answer, dict) else "done")


def update(session: Session, options: Options) -> None:
    if options.what not in UPDATES:
        raise BadUsage(f"`update {options.role} {options.what}`: expected one of {', '.join(UPDATES)}")
    if options.what != "rollback" and (options.version is not None) != (options.what in ("start", "force")):
        raise BadUsage("`start` and `force` need a version, `rollback` may have one, and the others take none")
    version = {} if options.version is None else {"version": options.version}
    act(session, {"role": options.role, "action": UPDATES[options.what], **version})


def scale(session: Session, options: Options) -> None:
    if options.count != "auto" and not options.count.isdecimal():
        raise BadUsage(f"`{options.count}`: expected a number or `auto`")
    count = "auto" if options.count == "auto" else int(options.count)
    act(session, {"role": options.role, "action": "scale", "daemon": options.daemon, "count": count})


def restart(session: Session, options: Options) -> None:
    act(session, {"role": options.role, "action": "restart"})


def auto_update(session: Session, options: Options) -> None:
    if options.on not in ("on", "off"):
        raise BadUsage(f"`{options.on}`: expected `on` or `off`")
    act(session, {"role": options.role, "action": "auto_update", "on": options.on == "on"})


def run(session: Session, options: Options) -> None:
    node = {} if options.node is None else {"node": options.node}
    act(session, {"role": options.role, "action": "run", "command": options.command, "args": options.args, **node})


def node(session: Session, options: Options) -> None:
    if options.what not in NODES:
        raise BadUsage(f"`node {options.name} {options.what}`: expected one of {', '.join(NODES)}")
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
        raise BadUsage(f"the action is not valid JSON: {error}") from error
    act(session, document)


def rerender(session: Session, options: Options) -> None:
    """Render roles again on one node, or on every live node that has them."""
    roles = session.fetch("roles", dict[str, RoleInfo])
    if unknown := [name for name in options.roles if name not in roles]:
        raise ActionRefused(f"there is no role `{unknown[0]}`; there are {', '.join(roles) or 'none'}")
    alive = [host for host, node in session.fetch("nodes", dict[str, NodeInfo]).items() if node.state == "alive"]
    nodes = []
    for host in [options.node] if options.node else alive:
        node_roles = [name for name in options.roles or roles if host in roles[name].nodes]
        if node_roles:
            session.post("render", {"roles": node_roles}, host)
            nodes.append(host)
    if not nodes:
        raise ActionRefused("no live node has such a role")
    command = session.suggest("deployments", "--node", nodes[0])
    print(f"rendering on {', '.join(nodes)}; `{command}` shows the result")


def forget_role(session: Session, options: Options) -> None:
    session.post("forget_role", {"role": options.role}, options.node)
    print("forgotten")


def resign(session: Session, _options: Options) -> None:
    session.post("resign", {})
    print("the leader steps down and will not be a candidate for a minute")
