"""The demo's terminal dashboard: one row per node, refreshed until interrupted."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from rich.console import Console
from rich.live import Live
from rich.markup import escape
from rich.table import Table

from manor.cantal.query_client import PeersAnswer
from manor.cli.demo import load_generator
from manor.cli.demo.example_site import GuestBook
from manor.config.errors import ManorError
from manor.model.responses import Status

REFRESH_S = 2.0


def show_until_stopped(book: GuestBook) -> None:
    """Never returns by itself; the caller's signal handler raises."""
    console = Console()
    if not console.is_terminal:
        while True:
            time.sleep(REFRESH_S)
    with Live(render_dashboard(book), console=console, auto_refresh=False) as live:
        while True:
            time.sleep(REFRESH_S)
            live.update(render_dashboard(book), refresh=True)


def render_dashboard(book: GuestBook) -> Table:
    table = Table(title="manor demo (Ctrl-C stops and removes the cluster)", title_justify="left")
    for heading in ("node", "site", "verwalter", "peers", "running"):
        table.add_column(heading)
    for name in book.cluster.names:
        if not book.cluster.is_alive(name):
            table.add_row(name, "", "[red]dead[/red]", "", "")
            continue
        table.add_row(
            name,
            attempt(partial(site_line, book, name)),
            attempt(partial(election_line, book, name)),
            attempt(partial(peers_line, book, name)),
            attempt(partial(running_line, book, name)),
        )
    return table


def attempt(line: Callable[[], str]) -> str:
    try:
        return line()
    except (ManorError, OSError, KeyError, ValueError) as error:
        return f"[red]{escape(str(error)[:60])}[/red]"


def site_line(book: GuestBook, name: str) -> str:
    told = load_generator.fetch_whoami(book.cluster.address(name))
    return escape(f"release {told['version']}, visit {told['visits']}, by {told['node']}")


def election_line(book: GuestBook, name: str) -> str:
    status = book.verwalter(name).get("/v1/status", Status)
    leader = status.leader
    if leader is None:
        return "[yellow]no leader[/yellow]"
    if leader.hostname == name:
        return "[green]leader[/green]"
    return f"follows {leader.hostname}, {status.schedule_status}"


def peers_line(book: GuestBook, name: str) -> str:
    peers = book.cantal(name).get("/v1/peers", PeersAnswer).peers
    return f"{sum(peer.available for peer in peers)} of {len(peers)}"


def running_line(book: GuestBook, name: str) -> str:
    return "\n".join(sorted(f"{one['name']} {one['state']}" for _, one in book.instances([name])))
