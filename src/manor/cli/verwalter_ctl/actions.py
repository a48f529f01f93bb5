"""Subcommands that change something. Most send an action, which the scheduler handles in its next round."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from manor.cli.verwalter_ctl.session import Session
from manor.config.errors import ManorError, visible
from manor.config.findings import Finding, Severity
from manor.config.prompt import is_attended, is_confirmed
from manor.deploy.client.options import BadUsage
from manor.deploy.client.tables import print_json
from manor.model import actions
from manor.model.cluster_actions import MODE_ACTIONS, ForgetNode
from manor.model.responses import NodeInfo, RoleInfo

Options = argparse.Namespace
_UPDATES: Final[dict[str, type[actions.Action]]] = {
    "start": actions.StartUpdate,
    "force": actions.ForceVersion,
    "pause": actions.Pause,
    "resume": actions.Resume,
    "revert": actions.Revert,
    "proceed": actions.Proceed,
    "rollback": actions.Rollback,
}
_NODE_ACTIONS: Final = MODE_ACTIONS | {"forget": ForgetNode}
NODES: Final = tuple(_NODE_ACTIONS)


class ActionRefused(ManorError):
    """The scheduler or the node rejected the request."""


def act(session: Session, document: dict[str, Any]) -> None:
    _show_response(session, session.client.send_action(document))


def _submit(session: Session, action: actions.Action) -> None:
    act(session, action.to_document())


def _show_response(session: Session, answer: Any) -> None:
    if session.json:
        print_json(answer)
    if isinstance(answer, dict) and answer.get("ok") is False:
        raise ActionRefused(str(answer.get("error")))
    if not session.json:
        print(answer.get("message") or "done" if isinstance(answer, dict) else "done")


def update(session: Session, options: Options) -> None:
    if options.what not in _UPDATES:
        raise BadUsage(f"`update {options.role} {options.what}`: expected one of {', '.join(_UPDATES)}")
    if options.what != "rollback" and (options.version is not None) != (options.what in ("start", "force")):
        raise BadUsage("`start` and `force` need a version, `rollback` may have one, and the others take none")
    version = {} if options.version is None else {"version": options.version}
    action = _UPDATES[options.what](role=options.role, **version)
    if isinstance(action, actions.VersionChange):
        _change_version(session, options, action)
    else:
        _submit(session, action)


def _change_version(session: Session, options: Options, action: actions.VersionChange) -> None:
    """Send the action. Its hazards are treated as in `manor rollback`: a terminal asks, and a script is refused."""
    accepted: list[str] = []
    while True:
        response = session.client.send_action(replace(action, accepted_hazards=accepted).to_document())
        result = actions.read_result(response)
        hazards = result.hazards if result and not result.ok else None
        unseen = [hazard for hazard in hazards or () if hazard not in accepted]
        if not unseen:
            _show_response(session, response)
            return
        for hazard in unseen:
            _say(str(Finding(Severity.HAZARD, visible(hazard), options.role)))
        if refusal := _refuse_hazards(session, options):
            _show_response(session, response | {"error": refusal})
        accepted = [*accepted, *unseen]


def _refuse_hazards(session: Session, options: Options) -> str | None:
    """Return why the change does not go on, or None if it does."""
    if options.yes:
        return None
    if options.strict or session.json or not is_attended():
        return "nothing was changed; to accept the hazards this once, pass --yes"
    with contextlib.suppress(EOFError):
        if is_confirmed(_say, question="Continue anyway?"):
            return None
    return "nothing was changed"


def _say(text: str) -> None:
    print(text, file=sys.stderr)


def scale(session: Session, options: Options) -> None:
    if options.count != "auto" and not options.count.isdecimal():
        raise BadUsage(f"`{options.count}`: expected a number or `auto`")
    count: int | str = "auto" if options.count == "auto" else int(options.count)
    _submit(session, actions.Scale(role=options.role, daemon=options.daemon, count=count))


def restart(session: Session, options: Options) -> None:
    _submit(session, actions.Restart(role=options.role))


def auto_update(session: Session, options: Options) -> None:
    if options.on not in ("on", "off"):
        raise BadUsage(f"`{options.on}`: expected `on` or `off`")
    _submit(session, actions.AutoUpdate(role=options.role, on=options.on == "on"))


def run(session: Session, options: Options) -> None:
    _submit(session, actions.Run(role=options.role, command=options.command, args=options.args, node=options.node))


def node(session: Session, options: Options) -> None:
    if options.what not in NODES:
        raise BadUsage(f"`node {options.name} {options.what}`: expected one of {', '.join(NODES)}")
    # Durations are sent, because the leader counts from its own time.
    deadline = None if options.deadline is None else f"{options.deadline:.0f}s"
    until = None if options.until is None else f"{options.until:.0f}s"
    _submit(session, _NODE_ACTIONS[options.what](node=options.name, deadline=deadline, until=until))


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
