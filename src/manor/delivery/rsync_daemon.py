"""Config and command lines for node-to-node transfers: a read-only rsync daemon that requires the cluster key.

Transfers are not encrypted. Integrity comes from the manifest, whose id arrives in a signed request.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from manor.kernel.files import write_whole
from manor.trust.keys import PurposeKeys

TRANSFERS_MAX: Final = 2  # concurrent; a refused node tries another source
SILENCE_S: Final = 60


def write_config(
    directory: Path, address: str, port: int, sandboxes: Mapping[str, Path], members: Iterable[str], keys: PurposeKeys
) -> Path:
    """Write the config, which rsync rereads on every connection. `sandboxes` maps names to object directories."""
    users = {_user(number): secret for number, secret in ((key.number, key.secret) for key in keys.keys)}
    secrets, config = directory / "rsyncd.secrets", directory / "rsyncd.conf"
    allowed = " ".join(sorted(members)) or "127.0.0.1"
    # Started by root, rsync switches to `nobody` unless `uid` is set. Other users may not set it.
    own = f"uid = {os.geteuid()}\ngid = {os.getegid()}\n" if os.geteuid() == 0 else ""
    text = f"""{own}use chroot = no
address = {address}
port = {port}
max connections = {TRANSFERS_MAX}
lock file = {directory / "rsyncd.lock"}
read only = yes
list = no
timeout = {SILENCE_S}
hosts allow = {allowed}
auth users = {", ".join(users)}
secrets file = {secrets}
"""
    text += "".join(f"\n[{name}]\npath = {path}\n" for name, path in sorted(sandboxes.items()))
    directory.mkdir(parents=True, exist_ok=True)
    write_whole(secrets, "".join(f"{name}:{secret.hex()}\n" for name, secret in users.items()).encode(), mode=0o600)
    if not config.exists() or config.read_text() != text:
        write_whole(config, text.encode())
    return config


def daemon_command(config: Path) -> list[str]:
    """The daemon exits when its parent does."""
    words = ["setpriv", "--pdeathsig", "TERM", "rsync", "--daemon", "--no-detach"]
    return [*words, f"--config={config}", "--log-file=/dev/null"]


def fetch_command(
    own_address: str, address: str, port: int, sandbox: str, staging: str, keys: PurposeKeys
) -> tuple[list[str], dict[str, str]]:
    """Command and environment; object names go to stdin. Keeps mtimes, so all nodes serve the same `Last-Modified`."""
    host = f"[{address}]" if ":" in address else address
    key = keys.keys[0]
    words = ["rsync", "--times", "--partial", "--files-from=-", f"--address={own_address}"]
    words += [f"--timeout={SILENCE_S}", "--contimeout=5"]
    words += [f"rsync://{_user(key.number)}@{host}:{port}/{sandbox}/", f"{staging}/"]
    return words, {"PATH": os.environ.get("PATH", os.defpath), "RSYNC_PASSWORD": key.secret.hex(), "LC_ALL": "C"}


def _user(number: int) -> str:
    return f"key{number}"
