"""`--local`: `ps`, `logs` and `down` for a project that `manor up -d` runs on this machine."""

from __future__ import annotations

import sys
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator

from manor.cli.runner import Context, Parser
from manor.config.errors import ManorError
from manor.deploy.compose.local.background import POLL_S, BackgroundRun, LocalService, follow_file
from manor.deploy.provision.clusters import NoCluster
from manor.model.delivery_errors import BadUsage


def add_local_option(parser: Parser) -> None:
    text = "act on what `manor up -d` runs on this machine (the default if there is no cluster)"
    parser.add_argument("--local", action="store_true", help=text)


def local_run(context: Context, *, is_destructive: bool = False) -> BackgroundRun | None:
    """Return the local run, if the command is meant for it. A cluster is never passed over without `--local`."""
    options = context.options
    if options.local and options.cluster:
        context.usage_error("--local cannot be combined with --cluster")
    if options.local:
        return BackgroundRun(context.project.local.name)
    if options.cluster:
        return None
    run = context.project.background_run()
    if run is None:
        return None
    try:
        cluster, name = context.cluster, run.project_name
    except NoCluster:
        return run
    if run.is_running() and is_destructive:
        raise BadUsage(f"{name} also runs on this machine; choose with --local or `--cluster {cluster.name}`")
    if run.is_running():
        context.note(f"using the cluster `{cluster.name}`; for the {name} that runs on this machine, add --local")
    return None


def services_of_run(run: BackgroundRun, names: Collection[str] = ()) -> list[LocalService]:
    """Return the named services of the run, or all."""
    state = run.state()
    if state is None:
        raise ManorError(f"{run.project_name} does not run on this machine; start it with `manor up -d`")
    for name in (name for name in names if name not in state.services):
        raise ManorError(f"`{name}` does not run on this machine; these do: {', '.join(state.services)}")
    services = [service for name, service in sorted(state.services.items()) if not names or name in names]
    if not run.is_running():
        for service in (service for service in services if service.state not in ("completed", "failed")):
            service.state = "stopped"
            service.published = []
    return services


def print_services(context: Context, services: list[LocalService]) -> None:
    if context.options.services and not context.options.json:
        print("".join(f"{service.service}\n" for service in services), end="")
        return
    rows = [(service.service, service.state, ", ".join(service.published) or "-") for service in services]
    context.print_listing(services, ("SERVICE", "STATE", "PUBLISHED"), rows)


def print_output(run: BackgroundRun, names: Collection[str], tail: int | None, *, follow: bool, prefix: bool) -> None:
    """Print the output of the named services, or of all, starting with the last `tail` lines of each."""

    def selected(lines: Iterable[bytes]) -> Iterator[tuple[str, bytes]]:
        for line in lines:
            label, _, text = line.partition(b" | ")  # as the supervisor writes it
            name = label.decode(errors="replace").rstrip()
            if name in names or not names:
                yield name, (line if prefix else text) + b"\n"

    rest = b""
    for block in follow_file(run.output):
        *lines, rest = (rest + block).split(b"\n")
        kept: dict[str, deque[tuple[int, bytes]]] = defaultdict(lambda: deque(maxlen=tail))  # noqa: B023
        for number, (name, line) in enumerate(selected(lines)):
            kept[name].append((number, line))
        sys.stdout.buffer.writelines(line for _, line in sorted(item for items in kept.values() for item in items))
        sys.stdout.flush()
        if not follow or not (block or run.is_running()):
            return
        tail = None
        time.sleep(POLL_S)
