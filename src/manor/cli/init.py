"""`manor init`: detect the project in the current directory and write the files that `manor up` and `deploy` need."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from manor.compose.parser.loader import FILE_NAMES
from manor.compose.scaffold import generate
from manor.config.errors import ManorError
from manor.kernel.files import write_whole


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="manor init", description="Write a compose.yaml, and a vagga.yaml if the project has no Dockerfile."
    )
    parser.add_argument("--force", action="store_true", help="replace existing files")
    parser.add_argument("--show", action="store_true", help="print the files instead of writing them")
    options = parser.parse_args(argv)
    try:
        description, files = generate(Path.cwd())
        if options.show:
            print("\n".join(f"# {name}\n{text}" for name, text in files.items()), end="")
            return 0
        if not options.force and (existing := next(filter(os.path.lexists, (*FILE_NAMES, *files)), None)):
            raise ManorError(f"{existing} already exists; `--show` prints the new files, and `--force` writes them")
        for name, text in files.items():
            write_whole(Path(name), text.encode())
    except (ManorError, OSError) as error:
        print(f"manor init: {error}", file=sys.stderr)
        return 1
    print(f"wrote {' and '.join(files)} for a {description}; check the port, then run `manor up`")
    return 0
