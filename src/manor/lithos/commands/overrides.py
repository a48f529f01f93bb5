"""The options of lithos_cmd that change how a program runs: in a one-off container, or inside a running one."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.host.container.accounts import Locate, find_account, in_one_tree
from manor.host.kernel.rooted_paths import stat_inside
from manor.lithos.errors import Fatal
from manor.lithos.instance.container_exec import with_exec_options

CAP_SETUID: Final = 7


def add_override_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--env", metavar="NAME=VALUE", type=_variable, action="append", default=[], help="set a variable; repeatable")
    add("--workdir", metavar="DIR", default="", help="with --in or --one-off: the working directory")
    add("--user", metavar="USER[:GROUP]", default="", help="with --in or --one-off: names or numbers in the container")


def _variable(text: str) -> str:
    if not re.match("[^=]+=", text):
        raise argparse.ArgumentTypeError(f"`{text}` is not NAME=VALUE")
    return text


@dataclasses.dataclass(frozen=True)
class Overrides:
    """The values of `--env`, `--workdir` and `--user`. Empty values leave the container's own."""

    variables: tuple[str, ...] = ()
    workdir: str = ""
    user: str = ""

    @classmethod
    def from_options(cls, options: argparse.Namespace) -> Overrides:
        return cls(tuple(options.env), options.workdir, options.user)

    def exec_request(self, init_pid: int, command: Sequence[str], *, keeps_home: bool = False) -> list[str]:
        """Return the words that make a container's manor-init run `command` with these overrides. Raises ManorError."""
        if self == Overrides():
            return list(command)
        account = find_account(Path(f"/proc/{init_pid}/root"), self.user) if self.user else None
        if account is not None and account.uid == 0 and not _may_switch_user(init_pid):
            raise Fatal("this container has no privileges to become root; use a new one: `manor run -u root`")
        return with_exec_options(command, self.workdir, account, self.variables, keeps_home=keeps_home)


def _may_switch_user(pid: int) -> bool:
    found = re.search(r"(?m)^CapEff:\s+(\w+)", Path(f"/proc/{pid}/status").read_text())
    return found is not None and bool(int(found[1], 16) >> CAP_SETUID & 1)


def find_program(root: Path, program: str, search_path: str, locate: Locate = in_one_tree) -> str:
    """Look up a name without a slash in `search_path` and the usual directories. Raises Fatal."""
    if "/" in program:
        return program
    for directory in [*search_path.split(":"), "/usr/local/bin", "/usr/bin", "/bin", "/usr/sbin", "/sbin"]:
        path = f"{directory}/{program}"
        with contextlib.suppress(OSError):
            if directory.startswith("/") and stat_inside(*locate(root, path)).st_mode & 0o111:
                return path
    raise Fatal(f"there is no `{program}` in the container; write its path")
