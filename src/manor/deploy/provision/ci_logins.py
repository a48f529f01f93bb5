"""The SSH login of a CI system: an account without root on one node, with a key of its own."""

from __future__ import annotations

import contextlib
import ipaddress
import shlex
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct

from manor.config.errors import ManorError
from manor.config.programs import require_programs
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.remote import THIS_MACHINE, Remote, RemoteFailed
from manor.host.shell import shell_script
from manor.http.ssh import is_openssh

_COMMENT: Final = "manor CI"  # marks the accounts that manor may change and delete
_KEY_OPTIONS: Final = "restrict,port-forwarding"


class CiLogin(Struct, frozen=True, kw_only=True):
    destination: str  # USER@HOST, without the aliases of this computer's SSH config
    private_key: bytes
    host_key: str  # its type and its base64
    port: int
    # This says why a hosted runner cannot reach the node.
    obstacle: str | None


def create_login(cluster: Cluster, host: Host, name: str) -> CiLogin:
    """Create the account or replace its key, and log in with that key. Raises ManorError."""
    if host.login == THIS_MACHINE:
        raise ManorError("the address by which CI reaches this node is unknown; add `--cluster root@ADDRESS`")
    ssh = shlex.split(cluster.file.ssh)
    if not is_openssh(ssh):
        raise ManorError(f"`{ssh[0]}` is not OpenSSH, so a key cannot be tried; use `manor token create` instead")
    require_programs("ssh-keygen")
    account = _account(name)
    with tempfile.TemporaryDirectory() as directory:
        key = Path(directory, "key")
        _run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", account, "-f", str(key)])
        authorized = f"{_KEY_OPTIONS} {key.with_suffix('.pub').read_text().strip()}"
        host_keys = cluster.remote(host).run(shell_script("ci_login_create"), account, authorized, _COMMENT)
        own_key = ["-i", str(key), "-oIdentitiesOnly=yes", "-oControlPath=none"]
        trial = Remote(f"{account}@{host.login.rpartition('@')[2]}", [ssh[0], *own_key, *ssh[1:]])
        if (error := trial.connect(prompt=False)) is not None:
            raise RemoteFailed(f"{error}; let sshd accept {account}, as in its `AllowUsers`, and repeat the command")
        private_key = key.read_bytes()
    settings = dict(line.partition(" ")[::2] for line in _run([*ssh, "-G", "--", host.login]).splitlines())
    preferred = min(host_keys.splitlines(), key=lambda line: not line.startswith("ssh-ed25519 "))
    return CiLogin(
        destination=f"{account}@{settings['hostname']}",
        private_key=private_key,
        host_key=" ".join(preferred.split()[:2]),
        port=int(settings["port"]),
        obstacle=_find_obstacle(settings),
    )


def _find_obstacle(settings: Mapping[str, str]) -> str | None:
    host = settings["hostname"]
    if settings.keys() & {"proxyjump", "proxycommand"}:
        return f"this computer reaches {host} through a jump host, where the job has no login"
    # A name may resolve to other addresses there.
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host)
        if address.version == 6 or not address.is_global:
            return f"a hosted runner may have no route to {host}, which is no public IPv4 address"
    return None


def remove_login(cluster: Cluster, name: str, say: Callable[[str], None]) -> list[str]:
    """Delete the account wherever it exists, and return the errors of the nodes that may still have it."""
    errors = []
    for host in cluster.file.hosts:
        try:
            if account := cluster.remote(host).run(shell_script("ci_login_remove"), _account(name), _COMMENT).strip():
                say(f"deleted the login {account} on {host.name}")
        except RemoteFailed as error:
            errors.append(str(error))
    return errors


def _account(name: str) -> str:
    return f"manor-ci-{name}" if name != "ci" else "manor-ci"


def _run(command: list[str]) -> str:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        raise ManorError(f"{command[0]} failed: {done.stderr.strip()}")
    return done.stdout
