"""Give a restored database the passwords that its service is deployed with.

A backup records a keyed digest of the service's login variables. Only if they differ now are the logins set, because a
database whose password was changed by hand has long ignored its variables.
"""

from __future__ import annotations

import contextlib
import hmac
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final

from manor.backup import inside, isolated
from manor.backup.databases import MYSQL, POSTGRES, Server
from manor.backup.model import BackupSnapshot, Target
from manor.config.errors import ManorError
from manor.config.program_errors import last_errors
from manor.kernel.files import closing_fd, remove_tree
from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.lithos.formats.container import DataVolume
from manor.lithos.formats.state import Record
from manor.lithos.validation.results import Instance
from manor.lithos.validation.secrets import BadSecret
from manor.shell import shell_command, shell_script
from manor.shell.statuses import NO_SHELL, UNAVAILABLE
from manor.volumes.engines import LOGIN_VARIABLES

_POSTGRES_USERS: Final = ("POSTGRES_USER", "POSTGRESQL_USERNAME", "POSTGRESQL_USER", "POSTGRES_USERNAME")
# Only the isolated copy ever reads these.
_OPEN_DOORS: Final = {
    POSTGRES: ("pg_hba.conf", b"local all all trust\nhost all all 127.0.0.1/32 trust\nhost all all ::1/128 trust\n"),
    MYSQL: ("my.cnf", b"[mysqld]\nskip-grant-tables\n"),
}
_SCRIPTS: Final = {POSTGRES: "postgres_set_logins", MYSQL: "mysql_set_logins"}
_SET_WITHIN_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class DeployedLogins:
    digest: str  # empty if no variable has a password
    postgres_user: str
    reads_files: bool  # a password is in a file, so the digest does not cover it


def deployed_logins(target: Target, key: str) -> DeployedLogins:
    """Describe the login variables of a volume's service. `key` is the repository's."""
    variables: Mapping[str, str] = {}
    with contextlib.suppress(ManorError, OSError, BadSecret):  # a service that cannot run must not prevent a backup
        if (service := isolated.database_service(target)) is not None:
            variables = isolated.environment_of(target, service)
    logins = sorted((name, value) for name, value in variables.items() if value and name in LOGIN_VARIABLES)
    passwords = [name for name, _ in logins if "PASSWORD" in name]
    return DeployedLogins(
        digest=hmac.new(key.encode(), repr(logins).encode(), "sha256").hexdigest()[:16] if passwords else "",
        postgres_user=next(filter(None, map(variables.get, _POSTGRES_USERS)), ""),
        reads_files=any(name.endswith("_FILE") for name in passwords),
    )


def may_differ(snapshot: BackupSnapshot, deployed: DeployedLogins, *, is_own: bool) -> bool:
    """Return whether a backup's database may reject the deployed passwords. `is_own`: it is of this very volume."""
    if not deployed.digest:
        return False
    if not snapshot.logins:
        return not is_own
    return snapshot.logins != deployed.digest or deployed.reads_files


def has_logins(server: Server) -> bool:
    return server in _SCRIPTS


@contextlib.contextmanager
def without_authentication(volume: Path, directory: str, server: Server) -> Iterator[None]:
    """Put a file into a staged data directory with which its server asks for no password, for the time of the block."""
    name, content = _OPEN_DOORS[server]
    aside = f".{name}.manor"
    with closing_fd(open_beneath_no_symlinks(volume, directory, os.O_DIRECTORY)) as top, contextlib.ExitStack() as undo:
        with contextlib.suppress(FileNotFoundError):
            os.rename(name, aside, src_dir_fd=top, dst_dir_fd=top)
            undo.callback(_put_back, aside, name, top)
        with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=top), "wb") as file:
            undo.callback(remove_tree, name, dir_fd=top)  # unless the image has deleted it, as Bitnami's does
            owner = os.fstat(top)
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
            file.write(content)
        yield


def _put_back(aside: str, name: str, directory: int) -> None:
    with contextlib.suppress(FileNotFoundError):  # the image has deleted it, and would at its next start
        os.rename(aside, name, src_dir_fd=directory, dst_dir_fd=directory)


def mysql_variables(target: Target, service: Instance, directory: str) -> dict[str, str]:
    """Return the variables with which MariaDB and MySQL read the `my.cnf` in their data directory."""
    for mount_point, mount in service.container.volumes.items():
        if isinstance(mount, DataVolume) and mount.name == target.name:
            with contextlib.suppress(ValueError):
                home = str(mount_point / PurePosixPath(directory).relative_to(mount.subpath or "."))
                return {"MYSQL_HOME": home, "MARIADB_HOME": home}
    return {}


def set_logins(target: Target, container: Record, server: Server, former_user: str) -> str:
    """Set the logins in an isolated copy, and return their names. Raises ManorError, OSError."""
    output = inside.OutputHead()
    words = shell_command(shell_script(_SCRIPTS[server]), former_user)
    ended = inside.run(target, container, words, write=output.write, within_s=_SET_WITHIN_S)
    if ended.status in (UNAVAILABLE, NO_SHELL):
        raise ManorError("its image has no client, or the server still asks for the old password")
    if ended.status != 0:
        raise ManorError(last_errors(ended.errors) or f"the client has exited with {ended.status}")
    return ", ".join(f"`{name}`" for name in dict.fromkeys(output.content.decode(errors="replace").splitlines()))
