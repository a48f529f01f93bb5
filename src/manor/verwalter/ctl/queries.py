"""Subcommands that show what a cluster knows: each asks one or two paths of section `GET` and prints a table."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.http.client import Refused
from manor.verwalter.ctl.session import BadUsage, ProblemsFound, Session, print_json
from manor.verwalter.ctl.tables import ago, joined, print_pairs, print_table, short

FOLLOW_EVERY_S: Final = 1.0
Options = argparse.Namespace


def status(session: Session, _options: Options) -> None:
    found = session.get("status")
    if session.json:
        return print_json(found)
    leader, scheduler, partition = found["leader"], found["scheduler"], found["partition"]
    engine = f"{scheduler['engine']}, {scheduler['last_ms']:.0f} ms a round" if scheduler["engine"] else "none loaded"
    print_pairs(
        [
            ("node", f"{found['hostname']} ({short(found['id'])}), verwalter {found['version']}"),
            ("leader", f"{leader['hostname']} at {leader['address']}" if leader else "none"),
            ("state", f"{found['state']}, epoch {found['epoch']}"),
            ("nodes", f"{partition['responsive']} of {partition['total']} respond"),
            ("schedule", f"{short(found['schedule_id'])}, {found['schedule_status']}"),
            ("scheduler", engine),
            ("roles", f"{found['roles']}, failed: {joined(found['failed_roles'])}"),
            ("orphaned", joined(found["orphaned_roles"])),
            *((f"error: {domain}", text) for domain, text in found["errors"].items()),
        ]
    )
    return None


def nodes(session: Session, _options: Options) -> None:
    found = session.get("nodes")
    if session.json:
        return print_json(found)
    rows = []
    for host, node in found.items():
        report = node["report"] or {}
        running = sum(one["state"] == "ready" for one in (report.get("instances") or {}).values())
        mode = node["mode"]["mode"] + (", drained" if node["mode"]["drained"] else "")
        errors = joined([f"{domain}: {text}" for domain, text in node["errors"].items()])
        rows.append((host, node["state"], mode, node["address"] or "-", str(running), ago(report.get("at")), errors))
    return print_table(("NODE", "STATE", "MODE", "ADDRESS", "READY", "REPORT", "ERRORS"), rows)


def roles(session: Session, _options: Options) -> None:
    found = session.get("roles")
    if session.json:
        return print_json(found)
    rows = []
    for name, role in found.items():
        update = role["update"]
        text = f"{update['from']} to {update['to']}, {update['step']}" if update else "-"
        troubles = [f"{host}: {error}" for host, error in role["failed"].items()]
        troubles += [f"{count} of {daemon} have no place" for daemon, count in role["unplaced"].items()]
        troubles += [f"version {version} cannot be used: {text}" for version, text in role["bad_versions"].items()]
        troubles += [f"orphaned on {host}" for host in role["orphaned"]]
        ready = f"{role['ready']}/{role['wanted']}"
        rows.append((name, role["version"] or "-", ready, joined(role["nodes"]), text, joined(troubles)))
    return print_table(("ROLE", "VERSION", "READY", "NODES", "UPDATE", "TROUBLES"), rows)


def election(session: Session, _options: Options) -> None:
    found = session.get("election")
    if session.json:
        return print_json(found)
    print_pairs(
        [
            ("state", f"{found['state']}, epoch {found['epoch']}"),
            ("votes needed", f"{found['needed']} of {found['counted']}"),
            ("may stand", "yes" if found["may_stand"] else "no"),
            ("happened", joined([f"{name} {count}" for name, count in found["counts"].items()])),
        ]
    )
    rows = [(ago(one["at"]), one["from"], one["to"], str(one["epoch"]), one["reason"]) for one in found["events"]]
    return print_table(("AGO", "FROM", "TO", "EPOCH", "REASON"), rows)


def failed(session: Session, _options: Options) -> None:
    """Everything that is wrong, of all nodes."""
    asked = session.get("status")
    errors = {host: node["errors"] for host, node in session.get("nodes").items()} | {
        asked["hostname"]: asked["errors"]
    }
    rows = [(host, "", domain, text) for host, found in errors.items() for domain, text in found.items()]
    for name, role in session.get("roles").items():
        rows += [(host, name, "rendering", error) for host, error in role["failed"].items()]
    if session.json:
        return print_json([dict(zip(("node", "role", "kind", "error"), row, strict=True)) for row in rows])
    return print_table(("NODE", "ROLE", "KIND", "ERROR"), rows)


def explain(session: Session, options: Options) -> None:
    found = session.get(f"explain/{options.role}")
    if options.node is not None:
        found["instances"] = [one for one in found["instances"] if one["node"] == options.node]
    if session.json:
        return print_json(found)
    for daemon, one in found["daemons"].items():
        versions = joined([f"{count} of {version}" for version, count in one["versions"].items()])
        print(f"{daemon}: {one['wanted']} wanted, {one['why']}; {versions}")
    if found["update"]:
        print(f"update: {found['update']}")
    for version, problem in found["bad_versions"].items():
        print(f"version {version} cannot be used: {problem}")
    rows = [
        (one["name"], one["node"], one["why"], one["state"] or "-", ago(one["since"]), str(one["restarts"]),
         one["error"] or "-")
        for one in found["instances"]
    ]  # fmt: skip
    print_table(("INSTANCE", "NODE", "WHY THERE", "STATE", "SINCE", "RESTARTS", "ERROR"), rows)
    for one in found["missing"]:
        print(f"\n{one['count']} of {one['daemon']} have no place:")
        print_table(("NODE", "WHY NOT"), list(one["nodes"].items()))
    return print("\n".join(found["log"])) if found["log"] else None


# Schedules.


def schedule(session: Session, options: Options) -> None:
    match options.what:
        case None:
            found = session.get("schedule")
            data = found["data"]
            if options.node is not None:
                data = data.get("nodes", {}).get(options.node)
            if options.role is not None:
                data = {
                    "role": found["data"].get("roles", {}).get(options.role),
                    "nodes": {
                        host: node["roles"][options.role]
                        for host, node in found["data"].get("nodes", {}).items()
                        if options.role in node.get("roles", {})
                    },
                }
            print_json(found if data is found["data"] else data)
        case "list":
            kept = session.get("schedules")
            if session.json:
                return print_json(kept)
            print_table(("HASH", "AGO"), [(short(one["hash"]), ago(one["timestamp"])) for one in kept])
        case "diff":
            show_difference(session, session.get("diff", **{"from": options.__dict__["from"], "to": options.to}))
        case "restore":
            hash = options.__dict__["from"]
            if hash is None:
                raise BadUsage("`schedule restore HASH` would be right; `schedule list` shows what there is")
            found = session.post("restore", {"hash": hash})
            print(f"the next round starts from {short(found['hash'])}")
        case other:
            raise BadUsage(f"`schedule {other}`: nothing, `list`, `diff` or `restore` would be right")
    return None


def show_difference(session: Session, found: Mapping[str, Any]) -> None:
    if session.json:
        return print_json(found)
    for line in found["summary"]:
        print(line)
    if found["summary"]:
        print()
    marks = {"add": "+", "remove": "-", "change": "~"}
    for one in found["changes"]:
        old, new = (json.dumps(one[key], ensure_ascii=False, sort_keys=True) for key in ("old", "new"))
        text = {"add": new, "remove": old}.get(one["op"], f"{old} -> {new}")
        print(f"{marks[one['op']]} {one['path']}: {text}")
    return None if found["changes"] else print("no difference")


def plan(session: Session, options: Options) -> None:
    """With `--scheduler` it runs here, on the newest input."""
    if options.scheduler is None:
        return show_difference(session, session.get("plan"))
    from manor.verwalter.scheduler import explain as insight

    last = _round(session, "last")
    result = asyncio.run(_run_here(options.scheduler, last.input))
    return show_difference(session, insight.planned(last, result, session.get("schedule")["data"]))


def history(session: Session, options: Options) -> None:
    if options.what == "list":
        found = session.get("history")
        if session.json:
            return print_json(found)
        rows = [
            (one["id"], ago(one["at"]), one["reason"], f"{one['took_ms']:.0f} ms",
             one["error"] or "; ".join(one["changes"] or ()) or "-")
            for one in found
        ]  # fmt: skip
        return print_table(("ID", "AGO", "REASON", "TOOK", "WHAT"), rows)
    if options.id is None or options.what not in ("show", "replay"):
        raise BadUsage("`history list`, `history show ID` or `history replay ID` would be right")
    if options.what == "show":
        return print_json(session.get(f"history/{options.id}"))
    if options.scheduler is None:
        found = session.get(f"history/{options.id}/replay")
    else:
        from manor.verwalter.scheduler import explain as insight

        round = _round(session, options.id)
        found = asyncio.run(insight.replay(round, lambda input: _run_here(options.scheduler, input)))
    if found["same"]:
        return print_json(found) if session.json else print("same")
    if found["difference"] is not None:
        show_difference(session, found["difference"])
    raise ProblemsFound(found["error"] or "the result is another one")


def _round(session: Session, id: str) -> Any:
    from manor.verwalter.scheduler.history import Round

    document = session.get(f"history/{id}")
    input = msgspec.Raw(msgspec.json.encode(document.pop("input")))
    return Round(input=input, **{key: document[key] for key in document.keys() & set(Round.__struct_fields__)})


async def _run_here(directory: Path, input: Any) -> Any:
    """As the daemon does, in a process with limits."""
    from manor.verwalter.scheduler.engines import read_sources
    from manor.verwalter.scheduler.runner import Runner
    from manor.verwalter.settings import Settings

    runner = Runner(read_sources(directory), Settings().scheduler)
    try:
        await runner.load()
        return await runner.run(input)
    finally:
        await runner.close()


def shadow(session: Session, options: Options) -> None:
    if options.what == "list":
        leader = session.get("status")["leader"]  # only there they run
        node = None if leader is None else leader["hostname"]
        shadows = session.get("status", node=node)["scheduler"]["shadows"]
        if session.json:
            return print_json(shadows)
        rows = [(name, one["error"] or "ok", f"{one['last_ms']:.0f} ms") for name, one in shadows.items()]
        return print_table(("SHADOW", "STATE", "TOOK"), rows)
    if options.what != "diff" or options.name is None:
        raise BadUsage("`shadow list` or `shadow diff NAME` would be right")
    found = session.get(f"shadow/{options.name}")
    if "difference" not in found:
        raise ProblemsFound(found["error"] or f"`{options.name}` has not run yet")
    return show_difference(session, found["difference"])


def deployments(session: Session, options: Options) -> None:
    """The list; with a role also what the newest one printed. `-f` goes on."""
    seen: set[str] = set()
    while True:
        found = session.get("logs/deployments", role=options.role, node=options.node)[-options.n :]
        new = [one for one in found if one["id"] not in seen]
        seen.update(one["id"] for one in new)
        if session.json:
            for one in new:
                print(json.dumps(one))
        elif new:
            rows = [(ago(one["at"]), one["role"], one["result"], f"{one['took_ms']:.0f} ms", one["error"] or "-")
                    for one in new]  # fmt: skip
            print_table(("AGO", "ROLE", "RESULT", "TOOK", "ERROR"), rows)
            if options.role is not None:
                _print_log(session, new[-1]["id"], options.node)
        if not options.f:
            return
        sys.stdout.flush()
        time.sleep(FOLLOW_EVERY_S)


def _print_log(session: Session, id: str, node: str | None) -> None:
    path = f"/v1/logs/deployment/{id}" + ("" if node is None else f"?node={node}")
    answer = session.client.ask("GET", path)
    try:
        session.client.check("GET", path, answer)
    except Refused as error:
        if error.status != 404:  # nothing was printed: the texts were the same
            raise
    else:
        print(f"\n{answer.body.decode(errors='replace')}")
