"""Build ssh command lines that work with ordinary accounts: any login shell, any ssh config, a greeting in .bashrc.

As a program, `python ssh.py COMMAND...` runs a command and drops its output up to MARKER. It is started for every
upload, so this module imports nothing of manor.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import signal
import stat
import subprocess
import sys
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

# A remote script prints this first. Anything before it comes from the login shell's startup files.
MARKER: Final = b"--manor-output--\n"
PRINT_MARKER: Final = f"echo {MARKER.decode()}"
SKIP_GREETING: Final = (sys.executable, "-IS", __file__)
GREETING_BYTES_MAX: Final = 1 << 20
# Settings for interactive logins, which would break commands or corrupt their output.
OVERRIDES: Final = ("-oRemoteCommand=none", "-oRequestTTY=no", "-oPermitLocalCommand=no")
# A socket path has at most 107 bytes: this, "/", 8 of the digest, 40 of %C, and 17 that ssh appends at first.
SOCKET_DIRECTORY_BYTES_MAX: Final = 41


def is_openssh(ssh: Sequence[str]) -> bool:
    """Other programs may not understand OpenSSH's options, and are run as given."""
    return os.path.basename(ssh[0]) == "ssh"


def session_command(ssh: Sequence[str], login: str | None) -> list[str]:
    """Add manor's options to an ssh command. Those already in it win, because ssh uses the first value it gets."""
    if not is_openssh(ssh):
        return list(ssh)
    return [*ssh, *OVERRIDES, "-oClearAllForwardings=yes", *(_defaults(tuple(ssh), login) if login else ())]


@functools.cache
def _defaults(ssh: tuple[str, ...], login: str) -> tuple[str, ...]:
    """Return options for timeouts and connection sharing, where the user's config for this host sets none."""
    try:
        config = subprocess.run([*ssh, "-G", "--", login], stdin=subprocess.DEVNULL, capture_output=True).stdout
    except OSError:  # the command itself will report it
        return ()
    options = []
    if b"\nconnecttimeout none\n" in config:
        options += ["-oConnectTimeout=60"]
    if re.search(rb"\nserveraliveinterval (0|300)\n", config):  # 300 is Debian's default with BatchMode
        options += ["-oServerAliveInterval=5", "-oServerAliveCountMax=12"]
    if b"\ncontrolpath " not in config and (directory := _socket_directory()):
        # %C alone would confuse two hosts with the same private address behind different proxies.
        digest = blake2b(config, digest_size=4).hexdigest()
        options += ["-oControlMaster=auto", f"-oControlPath={directory}/{digest}%C", "-oControlPersist=60"]
    return tuple(options)


def _socket_directory() -> str | None:
    """Return a directory that only this user can access, or None."""
    for parent in filter(None, (os.environ.get("XDG_RUNTIME_DIR"), "/tmp")):
        path = f"{parent}/manor-ssh-{os.geteuid()}"
        if len(path) <= SOCKET_DIRECTORY_BYTES_MAX and re.fullmatch(r"[\w/.-]+", path, re.ASCII):
            with contextlib.suppress(OSError):  # try the next
                os.makedirs(path, 0o700, exist_ok=True)
                status = os.lstat(path)
                if (status.st_mode, status.st_uid) == (stat.S_IFDIR | 0o700, os.geteuid()):
                    return path
    return None


def for_any_shell(script: str) -> str:
    """Quote a POSIX script as a command line that sh, fish and csh all read alike. Appended words become "$@".

    Within single quotes, these shells disagree only about backslashes, newlines and `!`. Those travel as octal escapes.
    """
    escaped = re.sub(r"['\\!\n\r]", lambda found: f"\\0{ord(found[0]):03o}", script)
    return f"""sh -c 'eval "shift; $(printf %b "$1")"' sh '{escaped}'"""


def strip_greeting(output: bytes) -> bytes:
    """Return what follows MARKER. Without it the script never ran, and the output may say why."""
    before, marker, after = output.partition(MARKER)
    return after if marker else before


def _run_without_greeting(command: Sequence[str]) -> int:
    os.set_blocking(1, True)  # rsync passes a non-blocking socket
    with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0) as child:
        assert child.stdout is not None
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
            signal.signal(number, lambda received, _frame: child.send_signal(received))
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        head = b""
        while MARKER not in head and len(head) < GREETING_BYTES_MAX and (chunk := child.stdout.read(65536)):
            head += chunk
        pending = strip_greeting(head)
        while pending := pending or child.stdout.read(65536):
            pending = pending[os.write(1, pending) :]
    return child.returncode if child.returncode >= 0 else 128 - child.returncode


if __name__ == "__main__":
    try:
        sys.exit(_run_without_greeting(sys.argv[1:]))
    except OSError as error:
        sys.exit(f"{sys.argv[1]}: {error.strerror}")
