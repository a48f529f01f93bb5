"""The shell scripts that manor runs in containers, and on nodes, where it may be missing or of any release.

A script's text is sent with each command, and values are its arguments. Its first line only informs shellcheck.
Those of a database engine are beside its file in `host/databases/`.
"""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import Final

# Read at once: `manor setup` on a node replaces the package that it runs from.
_DIRECTORIES: Final = (Path(__file__).parent, Path(__file__).parent.with_name("databases"))
_SOURCES: Final = {file.stem: file.read_text() for directory in _DIRECTORIES for file in directory.glob("[!.]*.sh")}


@functools.cache
def shell_script(name: str) -> str:
    """Return NAME.sh without comment lines, and with the files in place that it sources as `. ./OTHER.sh`."""
    text = re.sub(r"(?m)^ *#.*\n", "", _SOURCES[name])
    return "\n" + re.sub(r"(?m)^\. \./(\w+)\.sh\n", lambda found: shell_script(found[1]), text)


def shell_command(script: str, *arguments: str) -> list[str]:
    """Return the command that runs a script's text in a container."""
    return ["/bin/sh", "-ec", script, "sh", *arguments]


PRINT_NODE_NAME: Final = f"{{{shell_script('node_name')}node_name\n}}"
