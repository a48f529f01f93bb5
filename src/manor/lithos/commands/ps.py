"""lithos_ps: list running containers as a tree, a live table or JSON."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from manor.config.display import format_table
from manor.lithos.commands.options import parser, run_reporting_errors
from manor.lithos.commands.process_list import list_processes
from manor.lithos.commands.scan import TICKS_PER_S, RunningInstance, Tree, Usage, scan
from manor.lithos.errors import LithosError

PROGRAM = "lithos_ps"
REFRESH_S: Final = 1.0
CLEAR: Final = "\x1b[H\x1b[J"

T = TypeVar("T")


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    return run_reporting_errors(PROGRAM, lambda: run(options))


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    made = parser(PROGRAM, "Show the containers of this machine and their resource usage.")
    made.add_argument("-C", "--config", type=Path, metavar="FILE", help="show only the master with this config file")
    form = made.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="print JSON")
    form.add_argument("--watch", action="store_true", help="show a table that refreshes every second")
    form.add_argument("--pid", metavar="NAME", help="print the pid of the main process of instance NAME")
    form.add_argument("--processes", metavar="NAME", nargs="+", help="print the processes of these instances as JSON")
    return made.parse_args(argv)


def run(options: argparse.Namespace) -> int:
    try:
        if options.watch:
            return _watch(options.config)
        trees = scan(options.config)
    except OSError as error:
        raise LithosError(f"{error.filename}: {error.strerror}") from error
    if options.pid is not None:
        for instance in (instance for tree in trees for instance in tree.instances):
            if str(instance.name) == options.pid and instance.main_pid is not None and instance.heads:
                print(instance.main_pid)
                return 0
        raise LithosError(f"{options.pid} is not running")
    if options.processes is not None:
        named = [instance for tree in trees for instance in tree.instances if str(instance.name) in options.processes]
        processes = [process for instance in named for process in list_processes(str(instance.name), instance.init_pid)]
        print(json.dumps(msgspec.to_builtins(processes)))
        return 0
    if options.json:
        print(json.dumps(json_document(trees)))
        return 0
    paint = Paint(on=sys.stdout.isatty())
    for tree in trees:
        for line in tree_lines(tree, paint, time.time()):
            print(line)
    return 0


def _watch(config: Path | None) -> int:
    ticks: dict[int, int] = {}
    read_at = time.monotonic()
    while True:
        trees, now = scan(config), time.monotonic()
        lines, ticks = table(trees, ticks, now - read_at)
        read_at = now
        if sys.stdout.isatty():
            print(CLEAR, end="")
        print("\n".join(lines), flush=True)
        time.sleep(REFRESH_S)


# --- as text ----------------------------------------------------------------------------------------------------------

GREEN, RED, BLUE, PLAIN = "\x1b[32m", "\x1b[31m", "\x1b[34m", "\x1b[0m"
YOUNG_S: Final = 30
UNITS: Final = (("GiB", 2**30), ("MiB", 2**20), ("kiB", 2**10))


class Paint:
    """Adds ANSI colours when enabled."""

    def __init__(self, *, on: bool) -> None:
        self._on = on

    def __call__(self, colour: str, text: object) -> str:
        return f"{colour}{text}{PLAIN}" if self._on else str(text)


def tree_lines(tree: Tree, paint: Paint, now: float) -> Iterator[str]:
    """Yield the lines that show one master's sandboxes, entries and instances."""
    pid = paint(RED, "(down)") if tree.pid is None else paint(GREEN, tree.pid)
    yield f"{pid} tree {tree.config} {_sums(tree.instances, paint)}"
    sandboxes = [(name, list(group)) for name, group in groupby(tree.instances, lambda instance: instance.name.sandbox)]
    for is_last, (sandbox, instances) in _with_last(sandboxes):
        yield f"  {_branch(is_last)}{sandbox} {_sums(instances, paint)}"
        below = f"  {_stem(is_last)}"
        entries = [list(group) for _, group in groupby(instances, lambda instance: instance.name.process)]
        for is_last_entry, members in _with_last(entries):
            if [instance.name.index for instance in members] == [0] or members[0].name.is_command:
                for instance in members:
                    yield f"{below}{_branch(is_last_entry)}{_instance(instance, paint, now)}"
                continue
            yield f"{below}{_branch(is_last_entry)}{members[0].name.process} {_sums(members, paint)}"
            for is_last_member, instance in _with_last(members):
                yield f"{below}{_stem(is_last_entry)}{_branch(is_last_member)}{_instance(instance, paint, now)}"


def _branch(is_last: bool) -> str:
    return "└─" if is_last else "├─"


def _stem(is_last: bool) -> str:
    return "    " if is_last else "│   "


def _with_last(items: Sequence[T]) -> Iterator[tuple[bool, T]]:
    for index, item in enumerate(items):
        yield index == len(items) - 1, item


def _instance(instance: RunningInstance, paint: Paint, now: float) -> str:
    if not instance.heads:
        return f"({paint(RED, instance.init_pid)}) {instance.name} {paint(RED, '<failing>')}"
    if not instance.ok:
        figures = _figures(instance.heads, paint)
        return f"({paint(GREEN, instance.init_pid)}) {instance.name} <{len(instance.heads)}> {figures}"
    head = instance.heads[0]
    age_s = max(0, int(now - head.start_time))
    age = paint(RED, uptime(age_s)) if age_s < YOUNG_S else uptime(age_s)
    pending = f" {paint(RED, instance.pending)}" if instance.pending else ""
    return f"{paint(GREEN, head.pid)} {instance.name} {age} {_figures(instance.heads, paint)}{pending}"


def _sums(instances: Iterable[RunningInstance], paint: Paint) -> str:
    return _figures([head for instance in instances for head in instance.heads], paint)


def _figures(heads: Sequence[Usage], paint: Paint) -> str:
    processes, threads = sum(head.processes for head in heads), sum(head.threads for head in heads)
    return paint(BLUE, f"[{processes}/{threads}]") + " " + paint(BLUE, size(sum(h.mem_rss + h.mem_swap for h in heads)))


def size(number: int) -> str:
    for unit, factor in UNITS:
        if number >= factor:
            return f"{number / factor:.1f}{unit}"
    return f"{number}B"


def uptime(seconds: int) -> str:
    minutes, hours, days = seconds // 60, seconds // 3600, seconds // 86400
    if seconds < 60:
        return f"{seconds}s"
    if minutes < 60:
        return f"{minutes}m{seconds % 60}s"
    if hours < 24:
        return f"{hours}h{minutes % 60}m{seconds % 60}s"
    if days < 3:
        return f"{days}d{hours % 24}h{minutes % 60}m"
    return f"{days}days"


def json_document(trees: Iterable[Tree]) -> dict[str, object]:
    """Return the document that `--json` prints. `pid` of a child is that of its init."""
    return {
        "trees": [
            {"pid": tree.pid, "config": tree.config, "children": [_child(instance) for instance in tree.instances]}
            for tree in trees
        ]
    }


def _child(instance: RunningInstance) -> dict[str, object]:
    processes = [{name: getattr(head, name) for name in Usage.__dataclass_fields__} for head in instance.heads]
    return {
        "name": str(instance.name),
        "pid": instance.init_pid,
        "ok": instance.ok,
        "state": instance.state,
        "processes": processes,
    }


def table(trees: Iterable[Tree], earlier: Mapping[int, int], passed_s: float) -> tuple[list[str], dict[int, int]]:
    """Return the lines of `--watch`, and each init's CPU ticks to pass as `earlier` next time.

    CPU is in percent of one core since the previous call.
    """
    instances = sorted(
        (instance for tree in trees for instance in tree.instances), key=lambda instance: str(instance.name)
    )
    ticks = {
        instance.init_pid: sum(head.user_time + head.system_time for head in instance.heads) for instance in instances
    }
    unit, factor = _common_unit(instances)
    rows = []
    for instance in instances:
        used = ticks[instance.init_pid] - earlier.get(instance.init_pid, ticks[instance.init_pid])
        cpu = 100 * used / TICKS_PER_S / passed_s if passed_s > 0 else 0.0
        pid = instance.heads[0].pid if instance.ok else 0
        threads, processes = (
            sum(head.threads for head in instance.heads),
            sum(head.processes for head in instance.heads),
        )
        memory = sum(head.mem_rss + head.mem_swap for head in instance.heads) / factor
        rows.append((str(pid), str(instance.name), f"{cpu:.1f}", str(threads), str(processes), f"{memory:.1f}"))
    return format_table(("PID", "NAME", "CPU", "THR", "PRC", f"MEM({unit})"), rows).splitlines(), ticks


def _common_unit(instances: Iterable[RunningInstance]) -> tuple[str, int]:
    largest = max((sum(head.mem_rss + head.mem_swap for head in instance.heads) for instance in instances), default=0)
    return next(((unit, factor) for unit, factor in UNITS if largest >= factor), ("B", 1))


if __name__ == "__main__":
    sys.exit(main())
