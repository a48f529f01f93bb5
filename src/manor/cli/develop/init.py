"""`manor init`: detect the project in the current directory and write the files that `manor up` and `deploy` need."""

from __future__ import annotations

import os
from pathlib import Path

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.deploy.compose.parser.loader import FILE_NAMES
from manor.deploy.compose.scaffold import generate
from manor.host.kernel.files import write_whole


def _arguments(parser: Parser) -> None:
    parser.add_argument("--force", action="store_true", help="replace existing files")
    parser.add_argument("--show", action="store_true", help="print the files instead of writing them")


def _run(context: Context) -> None:
    options = context.options
    description, files = generate(Path.cwd())
    if options.show:
        print("\n".join(f"# {name}\n{text}" for name, text in files.items()), end="")
        return
    if not options.force and (existing := next(filter(os.path.lexists, (*FILE_NAMES, *files)), None)):
        raise ManorError(f"{existing} already exists; `--show` prints the new files, and `--force` writes them")
    for name, text in files.items():
        write_whole(Path(name), text.encode())
    print(f"wrote {' and '.join(files)} for a {description}; check the port, then run `manor up`")


main = Command(
    "init", "Write a compose.yaml, and a vagga.yaml if the project has no Dockerfile.", _run, _arguments, cluster=False
)
