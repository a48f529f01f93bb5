"""The `manor` command: tasks that involve more than one tool. Each subcommand is a module, imported on demand."""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Final

from manor.host.kernel.startup import defer_imports, importing, run_command

USAGE: Final = 2
_INTERRUPTED: Final = 130
# These commands build and start nothing on this machine, and their imports take longer than their work.
_BRIEF: Final = ("config", "ps", "logs", "exec", "top", "cp", "status", "releases")

# The options that may stand before the command's name, as in `docker compose`.
_LEADING_OPTIONS: Final = {"-p": "--project-name", "-f": "--file"} | {
    f"--{name}": f"--{name}"
    for name in (
        *("project-name", "file", "env-file", "profile", "cluster", "target"),
        *("project-directory", "ansi", "progress", "parallel"),
    )
}
_LEADING_SWITCHES: Final = ("--dry-run", "--compatibility", "--all-resources")

# Under each heading of the help, a command's name maps to its entry point and its summary.
_GROUPS: Final[Mapping[str, Mapping[str, tuple[str, str]]]] = {
    "Develop on this machine": {
        "init": ("manor.cli.develop.init:main", "write a compose.yaml for the project in this directory"),
        "up": ("manor.cli.develop.up:main", "run a Compose project on this machine; -d in the background"),
        "config": ("manor.cli.develop.config:main", "print the resolved Compose file"),
    },
    "Deploy a project": {
        "deploy": ("manor.cli.projects.deploy:main", "run it on the cluster: build, deliver and roll out what changed"),
        "env": ("manor.cli.access.env:main", "keep its .env and other private files in the cluster"),
        "releases": ("manor.cli.projects.releases:main", "list the releases: time, commit, deployer, result"),
        "proceed": ("manor.cli.projects.proceed:main", "continue an update that waits at a canary step"),
        "rollback": ("manor.cli.projects.rollback:main", "return to an earlier release"),
        "scale": ("manor.cli.projects.scale:scale", "set the number of instances of services"),
        "restart": ("manor.cli.projects.restart:main", "replace the instances of services, in a rolling update"),
        "stop": ("manor.cli.projects.scale:stop", "stop services"),
        "start": ("manor.cli.projects.scale:start", "start stopped services"),
        "maintenance": ("manor.cli.projects.maintenance:main", "show a maintenance page instead of the site"),
        "kill": ("manor.cli.projects.kill:main", "stop services at once, or send them a signal"),
        "down": ("manor.cli.projects.down:down", "stop this whole project; -v also deletes its volumes"),
    },
    "Inspect and debug": {
        "ps": ("manor.cli.services.ps:main", "list the services and their states"),
        "logs": ("manor.cli.services.logs:logs", "show the output of services, from all nodes"),
        "exec": ("manor.cli.services.exec:main", "run a shell or a command in a running instance"),
        "run": ("manor.cli.projects.run:run", "run a command in a new container of a service"),
        "top": ("manor.cli.services.top:main", "list the processes of services"),
        "wait": ("manor.cli.projects.wait:main", "wait until services exit"),
        "cp": ("manor.cli.services.cp:main", "copy files to or from a running instance"),
        "tunnel": ("manor.cli.services.service_tunnel:main", "reach a service's private port from this computer"),
        "volumes": ("manor.cli.data.volumes:main", "list, save, load, move and remove named volumes"),
        "backup": ("manor.cli.data.backup:main", "back up volumes off-site, and restore them"),
        "pages": ("manor.cli.services.pages:pages", "print a sign-in link to the web UI"),
    },
    "Manage the cluster": {
        "setup": ("manor.cli.nodes.setup:main", "install, upgrade and configure the nodes of a cluster"),
        "status": ("manor.cli.nodes.status:main", "show problems, nodes and projects"),
        "alerts": ("manor.cli.nodes.alerts:main", "send alerts to mail, chat or a webhook"),
        "node": ("manor.cli.nodes.node:main", "list, drain, activate, reboot, remove and forget nodes"),
        "storage": ("manor.cli.data.storage:main", "set up Ceph for volumes that survive the loss of a node"),
        "doctor": ("manor.cli.doctor:main", "check this machine or the nodes for problems"),
        "login": ("manor.cli.access.login:main", "use an existing cluster from this computer"),
        "user": ("manor.cli.access.user:main", "add or remove a colleague: a login on every node, and a token"),
        "token": ("manor.cli.access.token:main", "create, list and revoke API tokens"),
        "ci": ("manor.cli.access.ci:main", "create the login and token with which CI deploys this project"),
        "key": ("manor.cli.access.key:main", "rotate the cluster key and the keys for secrets"),
        "certificate": ("manor.cli.access.certificate:main", "list, add or renew TLS certificates"),
        "sandbox": ("manor.cli.access.sandbox:main", "show what a project may use on the nodes, or allow it more"),
    },
    "Other": {
        "push": ("manor.cli.projects.push:main", "upload an image to the nodes"),
        "encrypt": ("manor.cli.access.encrypt:main", "encrypt a secret for a role in the default sandbox"),
        "package": ("manor.cli.nodes.build_package:main", "build the Debian package for nodes"),
        "demo": ("manor.cli.demo.main:main", "run a demo cluster on this machine"),
        "completion": ("manor.cli.completion:main", "print a completion script for a shell"),
    },
}
SUBCOMMANDS: Final[Mapping[str, tuple[str, str]]] = {
    name: command for group in _GROUPS.values() for name, command in group.items()
}


def main(argv: Sequence[str] | None = None) -> int:
    words = list(sys.argv[1:] if argv is None else argv)
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    if not words or words[0] in ("-h", "--help"):
        print(_help(), file=sys.stdout if words else sys.stderr)
        return 0 if words else USAGE
    if words[0] in ("--version", "version"):
        from manor import VERSION
        from manor.deploy.packaging.sources import commit

        print(VERSION if "--short" in words else f"manor {VERSION} ({commit() or 'unknown commit'})")
        return 0
    name, *rest = _with_command_first(words)
    if name not in SUBCOMMANDS:
        print(_unknown(name), file=sys.stderr)
        return USAGE
    # A call from Python must leave the caller's process as it is.
    if argv is not None:
        return _load(name)(rest)
    try:
        return run_command(lambda: _run_as_program(name, rest), collects_rarely=name in ("deploy", *_BRIEF))
    except KeyboardInterrupt:
        # This covers Ctrl-C during the imports. A running command handles it itself.
        return _INTERRUPTED


def _run_as_program(name: str, rest: list[str]) -> int:
    if name in _BRIEF:
        defer_imports()
    with contextlib.ExitStack() as stack:
        # Freezing keeps the interpreter from collecting garbage as it exits.
        stack.callback(gc.freeze)
        if name == "deploy" and sys.platform == "linux":
            from manor.vagga.standby import standing_by

            stack.enter_context(standing_by())
        with importing():
            command = _load(name)
        return command(rest)


def _load(name: str) -> Callable[[list[str]], int]:
    module, _, function = SUBCOMMANDS[name][0].partition(":")
    command: Callable[[list[str]], int] = getattr(import_module(module), function)
    return command


def _with_command_first(words: list[str]) -> list[str]:
    """Move common options behind the command's name: `manor -p staging logs` is `manor logs -p staging`."""
    options = []
    rest = list(words)
    while rest and rest[0].startswith("-"):
        word = rest.pop(0)
        if word in _LEADING_SWITCHES:
            options.append(word)
            continue
        flag, equals, value = word.partition("=") if word.startswith("--") else (word[:2], word[2:], word[2:])
        if flag not in _LEADING_OPTIONS or not rest:
            return words
        options.append(f"{_LEADING_OPTIONS[flag]}={value.removeprefix('=') if equals else rest.pop(0)}")
    return [rest[0], *options, *rest[1:]] if rest else words


def run_verwalter_ctl() -> int:
    """Entry point of `verwalter-ctl`, which adds access to the clusters that `manor setup` has saved."""
    from manor.cli.default_cluster import default_cluster
    from manor.cli.project import choose_cluster
    from manor.cli.verwalter_ctl import main

    return main(reach=lambda name: choose_cluster(name).any_agent(), default_cluster=default_cluster)


def _unknown(name: str) -> str:
    from difflib import get_close_matches

    from manor.cli.habits import COMMANDS

    if name in COMMANDS:
        return f"manor: there is no `{name}`; {COMMANDS[name]}"
    matches = get_close_matches(name, SUBCOMMANDS, 1)
    guess = "".join(f"did you mean `{match}`? Otherwise " for match in matches)
    return f"manor: unknown subcommand `{name}`; {guess}see `manor --help`"


def _help() -> str:
    lines = ["usage: manor SUBCOMMAND [OPTIONS]", "", "Run Compose projects on your own servers."]
    for heading, group in _GROUPS.items():
        lines += ["", f"{heading}:", *(f"  {name:<12} {summary}" for name, (_entry, summary) in group.items())]
    return "\n".join(
        [
            *lines,
            "",
            "To begin: `manor setup HOST...` once, then `manor deploy` next to compose.yaml.",
            "Commands act on the project in this directory. Choose another with -p NAME,",
            "-f FILE or --env-file FILE, another cluster with --cluster NAME,",
            "or all of these with --target NAME from manor.yaml.",
            "Run `manor SUBCOMMAND --help` for details.",
        ]
    )


def run_cantal() -> int:
    """Entry point of `cantal`, which adds access to the clusters that `manor setup` has saved."""
    from manor.cantal.command import main
    from manor.cli.default_cluster import default_cluster
    from manor.cli.project import choose_cluster
    from manor.config.ports import CANTAL_PORT

    return main(reach=lambda name: choose_cluster(name).any_agent(CANTAL_PORT), default_cluster=default_cluster)
