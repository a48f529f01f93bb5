"""One invocation of vagga: its global flags, project and images."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final

from manor.vagga.errors import UsageError, warn

if TYPE_CHECKING:
    from manor.vagga.build.build_order import BuildPolicy
    from manor.vagga.build.image_lookup import Images
    from manor.vagga.project.loader import Project

SWITCHES: Final = {
    "-V": "version", "--version": "version",
    "-h": "help", "--help": "help",
    "-m": "run_multi", "--run-multi": "run_multi",
    "--no-prerequisites": "no_prerequisites",
    "--isolate-network": "isolate_network", "--no-net": "isolate_network",
    "--no-build": "no_build",
    "--no-version-check": "no_version_check",
    "--ignore-owner-check": "ignore_owner_check",
    "-q": "quiet", "-v": "verbose",
}  # fmt: skip
VALUES: Final = {
    "-E": "assignments",
    "--environ": "assignments",
    "-e": "use_env",
    "--use-env": "use_env",
    "--file": "files",
}

USAGE: Final = """\
usage: vagga [FLAG...] COMMAND [ARGUMENT...]
       vagga [FLAG...] -m COMMAND...
       vagga
"""
HELP: Final = """
`vagga` alone lists the commands of the project.

flags:
  -V, --version             print the version
  -h, --help                print this help
  -E, --environ NAME=VALUE  set an environment variable; `-E NAME` unsets it
  -e, --use-env NAME        pass one of your environment variables to the command
  -m, --run-multi           run several commands one after the other
  --file FILE               also read this config file; the current directory is the project
  --no-prerequisites        do not run the prerequisites
  --isolate-network, --no-net
                            run without network access, with only a loopback device
  --no-build                exit with status 29 instead of building an image
  --no-version-check        use the existing images even if they are outdated
  --ignore-owner-check      let root run commands of a project that another user owns
  -q                        print only errors
  -v                        print the container's mounts before running

built-in commands (`vagga _NAME --help` shows the options):
"""


@dataclass(slots=True)
class Flags:
    """The flags before the command's name."""

    switches: set[str] = field(default_factory=set)
    assignments: list[str] = field(default_factory=list)
    use_env: list[str] = field(default_factory=list)
    files: list[str] = field(default_factory=list)

    def __contains__(self, switch: str) -> bool:
        return switch in self.switches


def parse_flags(words: Sequence[str]) -> tuple[Flags, list[str]]:
    """Split arguments into global flags and the rest. Raises UsageError."""
    flags, rest = Flags(), list(words)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        word = rest.pop(0)
        if word == "--":
            break
        name, given, value = word.partition("=") if word.startswith("--") else (word, "", "")
        if name in SWITCHES and not given:
            flags.switches.add(SWITCHES[name])
        elif name in VALUES and (given or rest):
            getattr(flags, VALUES[name]).append(value if given else rest.pop(0))
        elif name in VALUES:
            raise UsageError(f"`{name}` needs a value\n{USAGE}".rstrip())
        elif word[:2] in VALUES and word[1] != "-":
            getattr(flags, VALUES[word[:2]]).append(word[2:])
        else:
            raise UsageError(f"unknown flag `{word}`\n{USAGE}".rstrip())
    for name in flags.use_env:
        if "=" in name:
            raise UsageError(f"`-e {name}` takes a name; to set a value write `-E {name}`")
    return flags, rest


class Session:
    """Loads the project and its images on first use. With `is_here`, the project is the current directory."""

    def __init__(self, flags: Flags, *, is_here: bool = False) -> None:
        self.flags, self._is_here = flags, is_here

    @cached_property
    def project(self) -> Project:
        from manor.vagga.project.loader import find_project, read_project

        root, _ = find_project(self.flags.files, is_here=self._is_here)
        owner = root.stat().st_uid
        if owner != os.getuid() and "ignore_owner_check" not in self.flags:
            if os.getuid() == 0:
                raise UsageError(
                    f"{root} belongs to user {owner}, who could not change files created by root;"
                    " run vagga as that user, or with --ignore-owner-check"
                )
            warn(f"{root} belongs to user {owner}, not to you")
        return read_project(self.flags.files, is_here=self._is_here)

    @cached_property
    def images(self) -> Images:
        from manor.vagga.build.image_lookup import Images

        return Images(self.project)

    @property
    def check(self) -> BuildPolicy:
        """The build policy that the flags select."""
        from manor.vagga.build.build_order import BuildPolicy

        if "no_version_check" in self.flags:
            return BuildPolicy.NO_CHECK
        return BuildPolicy.NO_BUILD if "no_build" in self.flags else BuildPolicy.BUILD
