"""The `manor` command: tasks that involve more than one tool. Each subcommand is a module, imported on demand."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Final

USAGE: Final = 2
_LEADING_OPTIONS: Final = {"-p": "--project-name", "-f": "--file"} | {
    flag: flag for flag in ("--project-name", "--file", "--env-file", "--profile", "--cluster")
}

SUBCOMMANDS: Final[Mapping[str, tuple[str, str]]] = {  # name -> entry point, summary
    "init": ("manor.cli.init:main", "write a compose.yaml for the project in this directory"),
    "up": ("manor.cli.up:main", "run a Compose project on this machine"),
    "setup": ("manor.cli.setup:main", "install, upgrade and configure the nodes of a cluster"),
    "login": ("manor.cli.login:main", "use an existing cluster from this computer"),
    "token": ("manor.cli.token:main", "create, list and revoke API tokens"),
    "key": ("manor.cli.key:main", "rotate the cluster key and the keys for secrets"),
    "deploy": ("manor.cli.deploy:main", "build, deliver and roll out what changed"),
    "status": ("manor.cli.status:main", "show problems, nodes and roles"),
    "logs": ("manor.cli.logs:logs", "show a role's logs from all nodes"),
    "run": ("manor.cli.run:run", "run a command of a role's image"),
    "exec": ("manor.cli.exec:main", "open a shell in a running instance"),
    "pages": ("manor.cli.pages:pages", "print a sign-in link to the web UI"),
    "push": ("manor.cli.push:main", "upload an image to the nodes"),
    "doctor": ("manor.cli.doctor:main", "check this machine or the nodes for problems"),
    "demo": ("manor.demo.main:main", "run a demo cluster on this machine"),
    "package": ("manor.cli.build_package:main", "build the Debian package for nodes"),
    "restart": ("manor.cli.lifecycle:restart", "replace the instances of a service, in a rolling update"),
    "remove": ("manor.cli.lifecycle:remove", "stop a whole project; its volumes are kept"),
    "volumes": ("manor.cli.volumes:main", "list, save, load, move and remove named volumes"),
    "certificate": ("manor.cli.certificate:main", "list, add or renew TLS certificates"),
    "sandbox": ("manor.cli.sandbox:main", "show what a project may use on the nodes, or allow it more"),
    "encrypt": ("manor.cli.encrypt:main", "encrypt a secret for a role in the default sandbox"),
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
    name, *rest = _with_command_first(words)
    if name not in SUBCOMMANDS:
        print(f"manor: unknown subcommand `{name}`; known are {', '.join(SUBCOMMANDS)}", file=sys.stderr)
        return USAGE
    module, _, function = SUBCOMMANDS[name][0].partition(":")
    status: int = getattr(import_module(module), function)(rest)
    return status


def _with_command_first(words: list[str]) -> list[str]:
    """Move common options behind the command's name: `manor -p staging logs` is `manor logs -p staging`."""
    options, rest = [], list(words)
    while rest and rest[0].startswith("-"):
        word = rest.pop(0)
        flag, equals, value = word.partition("=") if word.startswith("--") else (word[:2], word[2:], word[2:])
        if flag not in _LEADING_OPTIONS or not rest:
            return words
        options.append(f"{_LEADING_OPTIONS[flag]}={value.removeprefix('=') if equals else rest.pop(0)}")
    return [rest[0], *options, *rest[1:]] if rest else words


def verwalter_ctl() -> int:
    """Entry point of `verwalter-ctl`, which adds access to the clusters that `manor setup` has saved."""
    from manor.cli.default_cluster import default_cluster
    from manor.cli.project import choose_cluster
    from manor.verwalter.ctl import main

    return main(reach=lambda name: choose_cluster(name).any_agent(), default_cluster=default_cluster)


def _help() -> str:
    lines = [f"  {name:<12} {what}" for name, (_module, what) in SUBCOMMANDS.items()]
    return "\n".join(
        ["usage: manor SUBCOMMAND [OPTIONS]", "", *lines, "", "Run `manor SUBCOMMAND --help` for details."]
    )


def cantal() -> int:
    """Entry point of `cantal`, which adds access to the clusters that `manor setup` has saved."""
    from manor.cantal.command import main
    from manor.cli.clusters import CANTAL_PORT
    from manor.cli.default_cluster import default_cluster
    from manor.cli.project import choose_cluster

    return main(reach=lambda name: choose_cluster(name).any_agent(CANTAL_PORT), default_cluster=default_cluster)
