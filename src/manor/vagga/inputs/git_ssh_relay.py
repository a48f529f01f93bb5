"""Let a build fetch private git repositories over SSH without giving it the user's keys or agent.

Inside the build, git is configured to rewrite SSH URLs to `git://127.0.0.1:PORT/TOKEN/...`. This relay accepts those
connections outside of the container and runs the user's own ssh, with their agent, config and known hosts. The remote
command is always `git-upload-pack`, so a build can read what `!Git` can read, but cannot push or log in.

Source: gitprotocol-pack(5), "Git Transport" and "SSH Transport".
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shlex
import socket
import subprocess
import threading
from typing import Final

from manor.config.program_errors import last_errors
from manor.vagga.inputs.downloads import PROGRAM_TIMEOUT_S, ssh_command

REQUEST_TIMEOUT_S: Final = 60.0
_HOST: Final = r"(?P<host>(?:\w[\w.+-]*@)?(?:\w[\w.-]*|\[[0-9a-fA-F:]+\]))"
_TARGET: Final = re.compile(rf"{_HOST}(?::(?P<port>[0-9]+)(?=/)|:|(?=/))(?P<path>[\w/~.][\w/~.@%+=, -]*)")
_USES_SSH: Final = re.compile(r"ssh://|\bgit@[\w.-]+:|\b(?:github|gitlab|bitbucket):")


def mentions_ssh(text: str) -> bool:
    """Whether a list of dependencies has one that git may fetch over SSH."""
    return _USES_SSH.search(text) is not None


def start_relay() -> dict[str, str]:
    """Serve until this build worker exits. Returns the environment variables that send git here."""
    listener = socket.create_server(("127.0.0.1", 0))
    token = secrets.token_hex(16)  # other local users can connect to the port

    def accept() -> None:
        while True:
            threading.Thread(target=_serve, args=(listener.accept()[0], token), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    base = f"git://127.0.0.1:{listener.getsockname()[1]}/{token}/"
    rewrites = {"ssh://": base, "git+ssh://": base, "git@": f"{base}git@"}
    return {"GIT_CONFIG_PARAMETERS": " ".join(f"'url.{new}.insteadof={old}'" for old, new in rewrites.items())}


def _serve(connection: socket.socket, token: str) -> None:
    with connection, contextlib.suppress(OSError, ValueError, subprocess.TimeoutExpired):
        connection.settimeout(REQUEST_TIMEOUT_S)
        with connection.makefile("rb") as stream:  # the client sends nothing more until the server has spoken
            request, *parameters = stream.read(max(int(stream.read(4), 16) - 4, 0)).split(b"\0")
        connection.settimeout(None)
        prefix = f"git-upload-pack /{token}/".encode()
        target = _TARGET.fullmatch(request[len(prefix) :].decode())
        error = b"vagga relays only fetches from ssh://[USER@]HOST[:PORT]/PATH"
        if secrets.compare_digest(request[: len(prefix)], prefix) and target is not None:
            remote = f"git-upload-pack '{re.sub('^/~', '~', target['path'])}'"  # git-shell requires the quotes
            port = ["-p", target["port"]] if target["port"] else []
            words = ["-o", "SendEnv=GIT_PROTOCOL", *port, re.sub(r"[][]", "", target["host"]), remote]
            result = subprocess.run(
                ["/bin/sh", "-c", f"{ssh_command()} {shlex.join(words)}"],
                stdin=connection.fileno(),
                stdout=connection.fileno(),
                stderr=subprocess.PIPE,
                env={**os.environ, "GIT_PROTOCOL": "version=2" if b"version=2" in parameters else ""},
                timeout=PROGRAM_TIMEOUT_S,
                check=False,
            )
            if result.returncode == 0:
                return
            error = last_errors(result.stderr, 5).encode()
        connection.sendall(b"%04xERR %s" % (len(error) + 8, error))
