"""Upload image objects to a node with rsync: the command line, progress and errors."""

from __future__ import annotations

import ipaddress
import os
import re
import shlex
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from manor.config.program_errors import last_errors, without_middle
from manor.config.programs import require_programs
from manor.http.ssh import PRINT_MARKER, SKIP_GREETING, for_any_shell, is_openssh, session_command

SILENCE_S: Final = 60  # no byte for this long: the connection is dead
ERROR_CHARACTERS_MAX: Final = 500

_PERCENT: Final = re.compile(rb"\b(\d{1,3})%")


class RsyncTransport(Struct, frozen=True):
    """How rsync connects to a node."""

    host: str | None = None  # ssh destination (default: the node's address)
    user: str | None = None
    rsh: str = "ssh"  # a command as rsync's `-e` takes it
    options: tuple[str, ...] = ()  # of ssh
    bytes_per_second: int | None = None
    logins: tuple[tuple[str, str], ...] = ()  # (node name, ssh destination)

    @property
    def by_ssh(self) -> bool:
        """Whether the remote shell is OpenSSH."""
        return is_openssh(shlex.split(self.rsh))

    @property
    def remote_shell(self) -> str:
        given = " ".join([self.rsh, *(f"-o {shlex.quote(option)}" for option in self.options)])
        return shlex.join([*SKIP_GREETING, *session_command(shlex.split(given), self.host)]) if self.by_ssh else given

    def to_node(self, name: str) -> RsyncTransport:
        """Return the settings for another node than the one whose API is used."""
        return replace(self, host=dict(self.logins).get(name))

    def command(self, directory: Path, address: str, staging: str, owner: str) -> list[str]:
        """Return the command that uploads a directory. The remote rsync runs as `owner`; loopback needs no login."""
        words = ["rsync", "--recursive", "--copy-links", "--partial", "--sparse", "--info=progress2"]
        words += ["--no-inc-recursive", f"--timeout={SILENCE_S}"]
        if self.bytes_per_second is not None:
            words.append(f"--bwlimit={max(1, self.bytes_per_second // 1024)}")
        host = self.host or address
        if self.host is None and self.by_ssh and is_loopback(address):
            return [*words, "--", f"{directory}/", f"{staging}/"]
        become = f'cd /; s=; u={shlex.quote(owner)}; [ "$(id -un)" = "$u" ] || s="sudo -n -u $u"; exec $s rsync "$@"'
        words += ["-e", self.remote_shell]
        if self.by_ssh:  # a custom remote shell chooses the user itself
            words.append(f"--rsync-path={for_any_shell(PRINT_MARKER + become)}")
        words.append("--")
        at = f"[{host}]" if ":" in host else host
        return [*words, f"{directory}/", f"{self.user + '@' if self.user else ''}{at}:{staging}/"]

    def by_shell(self, words: Sequence[str], remote_shell: str) -> list[str]:
        """Replace the remote shell in an rsync command."""
        return [remote_shell if before == "-e" else word for before, word in zip(("", *words), words, strict=False)]


def is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return address == "localhost"


class RsyncFailed(Exception):
    """rsync failed; the message is the end of its error output."""


def run(words: Sequence[str], *, on_percent: Callable[[int], None], pass_fds: Sequence[int] = ()) -> None:
    """Run rsync and report its progress. Raises RsyncFailed."""
    require_programs("rsync")
    environment = {**os.environ, "LC_ALL": "C"}
    with (
        tempfile.TemporaryFile() as errors,  # a pipe would block rsync once it is full
        subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, env=environment, pass_fds=pass_fds
        ) as process,
    ):
        assert process.stdout is not None
        try:
            percent = -1
            while piece := os.read(process.stdout.fileno(), 4096):
                found = _PERCENT.findall(piece)
                if found and int(found[-1]) != percent:
                    percent = int(found[-1])
                    on_percent(percent)
            status = process.wait()
        except BaseException:  # interrupted: the next push resumes
            process.terminate()
            raise
        if status != 0:
            errors.seek(0)
            cause = without_middle(last_errors(errors.read(), 4), ERROR_CHARACTERS_MAX)
            raise RsyncFailed(cause or f"rsync: exit status {status}")
