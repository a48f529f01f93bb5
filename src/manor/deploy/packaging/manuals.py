"""Generate man pages and shell completions from the argument parser of each command."""

from __future__ import annotations

import argparse
import contextlib
import gzip
import io
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pkgutil import resolve_name
from typing import Final

from manor.deploy.packaging import sources
from manor.deploy.packaging.targets import BuildFailed
from manor.host.kernel.platforms import is_linux_only

SHELLS: Final = {
    "bash": "usr/share/bash-completion/completions/{name}",
    "zsh": "usr/share/zsh/vendor-completions/_{name}",
    "fish": "usr/share/fish/vendor_completions.d/{name}.fish",
}
_SUBCOMMAND: Final = re.compile(r"(?m)^  ([a-z]+) {2,}(\S.*)")


def generate() -> dict[str, bytes]:
    """Return the files by their path in the package. Raises BuildFailed."""
    # One process for all commands: importing them is most of the work.
    environment = os.environ | {"COLUMNS": "100", "TERM": "dumb", "NO_COLOR": "1"}
    done = subprocess.run([sys.executable, "-m", __name__], capture_output=True, text=True, env=environment, cwd="/")
    if done.returncode != 0:
        raise BuildFailed(f"cannot generate the man pages:\n{done.stderr.strip()}")
    files = {path: text.encode() for path, text in json.loads(done.stdout).items()}
    return {path: gzip.compress(text, 9, mtime=0) if path.endswith(".gz") else text for path, text in files.items()}


def parser_of(entry: str, *words: str) -> argparse.ArgumentParser:
    """Return the parser that handles a command's `--help`. `manor` and `vagga` have none, so theirs is made from it."""
    from unittest.mock import patch

    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
    with (
        patch.object(sys, "argv", [*words, "--help"]),
        patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help,
        contextlib.redirect_stdout(output),
        contextlib.suppress(SystemExit),
    ):
        resolve_name(entry)()
    if print_help.called:
        parser: argparse.ArgumentParser = print_help.call_args.args[0]
        return parser
    output.seek(0)
    usage, _, text = output.read().removeprefix("usage: ").partition("\n\n")
    parser = argparse.ArgumentParser(words[0], usage, text, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--version", action="store_true", help="print the version")
    if words == ("manor",):
        subparsers = parser.add_subparsers(prog="manor", metavar="SUBCOMMAND")
        for word, summary in _SUBCOMMAND.findall(text):
            if _can_run(f"manor {word}"):
                subparsers.add_parser(word, help=summary)
                subparsers.choices[word] = parser_of(entry, "manor", word)
    return parser


def completion_script(parser: argparse.ArgumentParser, shell: str) -> str:
    """Return a script that completes subcommands, options and choices, and any other value as a file name."""
    import shtab

    for action in (action for one in _with_subcommands(parser) for action in one._actions):
        if action.nargs != 0 and not action.choices:
            vars(action)["complete"] = shtab.FILE
    return shtab.complete(parser, shell)


def _with_subcommands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for action in parser._actions:
        for child in action.choices.values() if isinstance(action, argparse._SubParsersAction) else ():
            yield from _with_subcommands(child)


def _can_run(command: str) -> bool:
    """Linux-only commands cannot be imported elsewhere, so a package that is built there lacks their man pages."""
    return sys.platform == "linux" or not is_linux_only(command)


def _texts() -> Iterator[tuple[str, str]]:
    day = time.strftime("%Y-%m-%d", time.gmtime(sources.commit_time()))
    for name, entry in sources.entry_points().items():
        if _can_run(name):
            parser = parser_of(entry, name)
            yield from ((path.format(name=name), completion_script(parser, shell)) for shell, path in SHELLS.items())
            for command in _with_subcommands(parser):
                title = command.prog.replace(" ", "-")
                yield f"usr/share/man/man1/{title}.1.gz", _man_page(title, command, day)


def _man_page(title: str, parser: argparse.ArgumentParser, day: str) -> str:
    """Put a command's help under the headings of man(7). argparse-manpage has no wheel, which nodes would need."""

    def escaped(text: str) -> str:
        return "\n".join("\\&" + line.replace("\\", "\\e").replace("-", "\\-") for line in text.splitlines())

    usage, _, rest = parser.format_help().partition("\n\n")
    summary = (parser.description or title).strip().partition("\n")[0].rstrip(".")
    return (
        f'.TH "{title.upper()}" 1 "{day}" "manor"\n.SH NAME\n{title} \\- {summary}\n'
        f".SH SYNOPSIS\n.nf\n{escaped(usage)}\n.fi\n.SH DESCRIPTION\n.nf\n{escaped(rest)}\n.fi\n"
    )


if __name__ == "__main__":
    print(json.dumps(dict(_texts())))
