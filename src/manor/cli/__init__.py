"""The umbrella command `manor`: what concerns more than one tool. A subcommand is one file, imported when it is called.

What belongs to one tool stays in that tool's commands.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Final

USAGE: Final = 2

SUBCOMMANDS: Final[Mapping[str, tuple[str, str]]] = {  # name -> function of argv, what it does
    "setup": ("manor.cli.setup:main", "make machines into nodes of a cluster"),
    "deploy": ("manor.cli.deploy:main", "build, deliver and roll out what changed"),
    "status": ("manor.cli.status:main", "the cluster on one screen"),
    "logs": ("manor.cli.logs:logs", "what the processes of a role wrote, from all nodes"),
    "run": ("manor.cli.run:run", "run a command of a role's image"),
    "pages": ("manor.cli.pages:pages", "a link to the cluster's pages that signs in"),
    "push": ("manor.cli.push:main", "deliver an image by hand"),
    "doctor": ("manor.cli.doctor:main", "what is missing or wrong, here or on other machines"),
    "demo": ("manor.demo.main:main", "a whole cluster on this machine, to play with"),
}


def main(argv: Sequence[str] | None = None) -> int:
    words = list(sys.argv[1:] if argv is None else argv)
    if not words or words[0] in ("-h", "--help"):
        print(_help(), file=sys.stdout if words else sys.stderr)
        return 0 if words else USAGE
    if words[0] == "--version":
        from manor import VERSION

        print(f"manor {VERSION}")
        return 0
    name, *rest = words
    if name not in SUBCOMMANDS:
        print(f"manor: unknown subcommand `{name}`; known are {', '.join(SUBCOMMANDS)}", file=sys.stderr)
        return USAGE
    module, _, function = SUBCOMMANDS[name][0].partition(":")
    status: int = getattr(import_module(module), function)(rest)
    return status


def verwalter_ctl() -> int:
    """`verwalter-ctl`, with the clusters that are kept here: a tool does not know of them."""
    from manor.cli.default_cluster import default_cluster
    from manor.cli.project import choose_cluster
    from manor.verwalter.ctl import main

    return main(reach=lambda name: choose_cluster(name).any_agent(), default_cluster=default_cluster)


def _help() -> str:
    lines = [f"  {name:<8} {what}" for name, (_module, what) in SUBCOMMANDS.items()]
    return "\n".join(["usage: manor SUBCOMMAND [OPTIONS]", "", *lines, "", "`manor SUBCOMMAND --help` says more."])


def cantal() -> int:
    """`cantal`, with the clusters that are kept here: a tool does not know of them."""
    from manor.cantal.command import main
    from manor.cli.clusters import CANTAL_PORT
    from manor.cli.default_cluster import default_cluster
    from manor.cli.project import choose_cluster

    return main(reach=lambda name: choose_cluster(name).any_agent(CANTAL_PORT), default_cluster=default_cluster)
