"""Subcommands that need no daemon: validate a configuration, run a scheduler once, simulate a policy."""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import sys
from pathlib import Path
from typing import Final

from manor.cli.verwalter_ctl.session import ProblemsFound, Session
from manor.deploy.client.options import BadUsage
from manor.deploy.client.tables import print_json

Options = argparse.Namespace
MINUTES_MAX: Final = 1_440


def validate(session: Session, options: Options) -> None:
    from manor.verwalter.config_check import find_problems

    problems = list(find_problems(Path(options.directory or "/etc/verwalter")))
    if session.json:
        print_json(problems)
    if problems:
        raise ProblemsFound("\n".join(problems))
    if not session.json:
        print("no problems")


def run_scheduler(session: Session, options: Options) -> None:
    """Run a scheduler in a resource-limited process, as the daemon does. `--input` may be a whole round."""
    from manor.model.schedule import hash_of, parse_result
    from manor.verwalter.scheduler.engines import SchedulerFailed, SchedulerLoadFailed, read_sources
    from manor.verwalter.scheduler.runner import Runner
    from manor.verwalter.settings import Settings

    try:
        document = json.loads(options.input.read_bytes())
    except OSError as error:
        raise BadUsage(f"{options.input}: {error.strerror}") from error
    except ValueError as error:
        raise BadUsage(f"{options.input}: invalid JSON: {error}") from error
    if not isinstance(document, dict):
        raise BadUsage(f"{options.input}: expected an object, as `history show ID` prints it")

    async def run() -> None:
        runner = Runner(read_sources(Path(options.directory)), Settings().scheduler)
        try:
            await runner.load()
            result = await runner.run(document.get("input", document))
        finally:
            await runner.close()
        outcome = parse_result(result.schedule)
        if session.json:
            print_json({"hash": hash_of(outcome.data), "schedule": outcome.data, "changes": outcome.changes,
                        "log": result.log, "answers": result.answers})  # fmt: skip
        else:
            print_json(outcome.data)
            print(f"hash: {hash_of(outcome.data)}\n{result.log}".rstrip(), file=sys.stderr)
        if outcome.misshapen:
            raise ProblemsFound("\n".join(outcome.misshapen))

    try:
        asyncio.run(run())
    except (SchedulerFailed, SchedulerLoadFailed) as error:
        raise ProblemsFound(str(error)) from error


def simulate(session: Session, options: Options) -> None:
    if options.what != "policy" or options.cluster is None:
        raise BadUsage("expected `simulate policy DIR --cluster FILE`")
    if not 0 < options.minutes <= MINUTES_MAX:
        raise BadUsage(f"--minutes must be above 0, and at most {MINUTES_MAX}")
    logging.disable()  # the simulated nodes would log thousands of lines
    try:
        _simulate_policy(session, options)
    finally:
        logging.disable(logging.NOTSET)


def _simulate_policy(session: Session, options: Options) -> None:
    """Print each change with its time, then the longest time that each daemon was below its wanted count."""
    from manor.verwalter.scheduler.engines import SchedulerFailed, SchedulerLoadFailed, load, read_sources
    from manor.verwalter.scheduler.simulation import ClusterSimulation, read_cluster

    below_since: dict[str, int] = {}
    longest: dict[str, int] = {}
    before: dict[str, tuple[int, int]] = {}
    try:
        play = ClusterSimulation(
            load(read_sources(Path(options.directory))), read_cluster(options.cluster), options.seed
        )
        for round in play.rounds(options.minutes):
            if session.json:
                print(json.dumps({"at_ms": round.at_ms, "wanted": round.wanted, "ready": round.ready,
                                  "changes": list(round.outcome.changes), "answers": round.answers}))  # fmt: skip
            now = {name: (wanted, round.ready.get(name, 0)) for name, wanted in sorted(round.wanted.items())}
            lines = [f"{name}: {ready} of {wanted} ready" for name, (wanted, ready) in now.items()
                     if before.get(name) != (wanted, ready)]  # fmt: skip
            for line in (*round.outcome.changes, *lines) if not session.json else ():
                print(f"{round.at_ms / 1000:8.1f} s  {line}")
            before = now
            for name, (wanted, ready) in now.items():
                if ready >= wanted:
                    below_since.pop(name, None)
                since = below_since.setdefault(name, round.at_ms) if ready < wanted else round.at_ms
                longest[name] = max(longest.get(name, 0), round.at_ms - since)
    except (SchedulerFailed, SchedulerLoadFailed) as error:
        raise ProblemsFound(str(error)) from error
    if not session.json:
        for name, milliseconds in sorted(longest.items()):
            print(f"{name}: at most {milliseconds / 1000:.1f} s below the wanted count")
