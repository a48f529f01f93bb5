"""Repeat the user's `--cluster` and `-f` in each `manor` command that a message suggests.

A message quotes a command without them. Pasted like that, it would act on the default cluster or on compose.yaml.
"""

from __future__ import annotations

import argparse
import re
import shlex
from typing import Final

_QUOTED: Final = re.compile(r"(?<=`manor )([a-z]+)((?: [^`\n]*?)??)(?=`| [|<>&])")
_TAKE_A_PROGRAM: Final = ("exec", "run")  # an option at the end would be the program's
_NAME_A_CLUSTER: Final = ("setup", "login")  # their `--cluster` is their own option, and is never a host


def complete_commands(text: str, options: argparse.Namespace) -> str:
    """Return a message whose quoted commands select the same cluster and Compose files as `options`."""
    if options.cluster is None and not options.compose_files:
        return text

    def complete(match: re.Match[str]) -> str:
        name, rest = match.groups()
        added = "".join(f" {shlex.quote(word)}" for word in _missing_options(name, rest.split(), options))
        # A message may end a command with an option whose value the user has to add.
        before, dashes, after = ("", "", rest) if name in _TAKE_A_PROGRAM else rest.partition(" --")
        return f"{name}{before}{added}{dashes}{after}"

    return _QUOTED.sub(complete, text)


def _missing_options(name: str, words: list[str], options: argparse.Namespace) -> list[str]:
    from manor import cli
    from manor.cli.runner import Command

    command = cli._load(name) if name in cli.SUBCOMMANDS else None
    given = {word.partition("=")[0] for word in words}
    if not isinstance(command, Command) or "--help" in given:
        return []
    chosen = next((one for one in command.subcommands if words[:1] == [one.name]), command)
    missing = []
    if options.compose_files and (command.project or chosen.project) and not given & {"-f", "--file"}:
        if options.project_name and "-p" not in given:  # or else the files would name the project
            missing += ["-p", options.project_name]
        for file in options.compose_files:
            missing += ["--file", str(file)]  # `logs -f` follows
    if options.cluster is not None and not given & {"--cluster", "--local"}:
        is_host = "@" in options.cluster or "." in options.cluster
        if (command.cluster and chosen.cluster) or (name in _NAME_A_CLUSTER and not is_host):
            missing += ["--cluster", options.cluster]
    return missing
