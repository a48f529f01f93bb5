"""`lithos_cmd --one-off`: a new container like those of an entry, for another program or for a copy."""

from __future__ import annotations

import argparse
import os
import posixpath
import shlex
from collections.abc import Sequence
from pathlib import Path

import msgspec

from manor.config import nodes
from manor.config.loader import Document
from manor.host.container.accounts import find_account
from manor.host.lithos_files.container import (
    ContainerConfig,
    DataVolume,
    ImagePath,
    Persistent,
    RootDir,
    Statedir,
    Tmpfs,
    Volume,
    reserved_mount_point,
)
from manor.host.lithos_files.field_types import COMMAND_PREFIX, InstanceName, is_below, is_process_name, normal
from manor.host.lithos_files.processes import ProcessEntry
from manor.image_delivery.layers import locate
from manor.lithos.commands.overrides import Overrides, find_program
from manor.lithos.errors import Fatal
from manor.lithos.instance.own_variables import sets_variable
from manor.lithos.process_config import read_container
from manor.lithos.validation.machine_config import ConfiguredSandbox
from manor.lithos.validation.resolve import image_name_problem, resolve_instance
from manor.lithos.validation.results import Instance


def add_one_off_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--one-off", action="store_true", help="run a new container like those of the entry NAME, even a daemon")
    add("--image", nargs=2, metavar=("IMAGE", "CONFIG"), help="with --one-off: use these instead of an entry")
    add("--entrypoint", metavar="COMMAND", type=shlex.split, help="with --one-off: replace the image's entrypoint")
    add("--copy-from", metavar="PATH", help="with --one-off: fail if PATH differs between containers")
    add("--copy-to", metavar="PATH", help="likewise, and allow writes only to volumes that outlive the container")


def one_off_instance(
    sandbox: ConfiguredSandbox, name: str, command: Sequence[str], options: argparse.Namespace
) -> Instance:
    """Return a Command with the image, volumes and environment of an entry, but no ports and no health checks.

    It passes the same sandbox rules as any instance. Raises ManorError.
    """
    assert sandbox.document is not None
    limits, overrides = sandbox.document.value, Overrides.from_options(options)
    entry = _entry(sandbox, name, options.image)
    image = Path(limits.image_dir, entry.image)
    if problem := image_name_problem(entry.image, limits.image_dir_levels):
        raise Fatal(problem)
    if not image.is_dir():
        raise Fatal(f"the image `{entry.image}` is not on this node")
    document = read_container(image, entry.config)
    variables = dict(text.split("=", 1) for text in overrides.variables)
    config = _as_command(document.value)
    if copied := options.copy_to or options.copy_from:
        require_stored(config, copied)
        config = msgspec.structs.replace(config, post_start=())
    if options.copy_to:
        config = with_only_stored_writes(config, entry.config)
    config = msgspec.structs.replace(
        config,
        workdir=posixpath.normpath(posixpath.join(config.workdir, overrides.workdir)),
        secret_environ={key: value for key, value in config.secret_environ.items() if key not in variables},
    )
    if overrides.user:
        account = find_account(image, overrides.user, locate)
        if not sets_variable(config, image, "HOME"):
            variables.setdefault("HOME", account.home)
        config = msgspec.structs.replace(
            config, user_id=account.uid, group_id=account.gid, supplementary_groups=tuple(account.groups)
        )
    own_name = InstanceName(sandbox.name, f"{COMMAND_PREFIX}{name}", os.getpid())
    instance, findings = resolve_instance(own_name, entry, limits, config, image)
    if instance is None:
        raise Fatal("\n".join(f"{sandbox.name}/{name}: {finding.text}" for finding in findings if not finding.warning))
    # The user's words go in after validation, so that `@{…}` in them stays text.
    words = [config.executable, *instance.arguments]
    if options.entrypoint is not None:
        words = [*options.entrypoint, *command]
    elif command:
        words = [*words[: _entrypoint_length(document)], *command]
    if not words:
        raise Fatal("with an empty --entrypoint, name a program")
    environ = dict(instance.environ) | variables
    program = find_program(image, words[0], environ.get("PATH", ""), locate)
    return msgspec.structs.replace(
        instance,
        container=msgspec.structs.replace(
            config, executable=posixpath.normpath(posixpath.join(config.workdir, program))
        ),
        arguments=tuple(words[1:]),
        environ=tuple(environ.items()),
    )


def _entry(sandbox: ConfiguredSandbox, name: str, image_and_config: Sequence[str] | None) -> ProcessEntry:
    if not is_process_name(name):
        raise Fatal(f"`{name}` cannot be the name of an entry; use letters, digits and `_.-`")
    if image_and_config is not None:
        return ProcessEntry(kind="Command", image=image_and_config[0], config=image_and_config[1])
    if name not in sandbox.entries:
        raise Fatal(f"sandbox {sandbox.name} has no entry `{name}`; it has: {', '.join(sandbox.entries) or 'none'}")
    return msgspec.structs.replace(sandbox.entries[name].entry, kind="Command", after=())


def _as_command(config: ContainerConfig) -> ContainerConfig:
    return msgspec.structs.replace(
        config,
        kind="Command",
        interactive=True,
        tcp_ports={},
        readiness=None,
        health=None,
        restart_process_only=False,
        depends_on=(),
        pre_stop=(),
    )


def _entrypoint_length(document: Document[ContainerConfig]) -> int:
    """Return how many of the config's words are an OCI entrypoint, which vagga notes beside `executable`."""
    for key, value in document.root.entries if isinstance(document.root, nodes.Mapping) else ():
        if key.text == "_entrypoint" and isinstance(value, nodes.Sequence):
            return len(value.items) if value.at.file == document.at("executable").file else 0
    return 0


def require_stored(config: ContainerConfig, path: str) -> None:
    """Raise Fatal if the service would have other files at this path than a one-off container."""
    path = normal(posixpath.normpath(path))
    if reserved_mount_point(path) or _is_private(_volume_at(config, path)):
        raise Fatal(f"{path} belongs to one container, and the service has none now; start it first")


def with_only_stored_writes(config: ContainerConfig, config_file: str) -> ContainerConfig:
    """Make all that does not outlive the container read-only. This holds wherever a symbolic link leads."""
    volumes: dict[str, Volume] = {}
    for path, volume in config.volumes.items():
        if not _is_private(volume):
            volumes[path] = volume
        elif isinstance(_volume_at(config, posixpath.dirname(normal(path))), DataVolume | Persistent):
            volumes[path] = ImagePath(path=posixpath.dirname(config_file))  # any read-only directory will cover it
    return msgspec.structs.replace(config, volumes=volumes, writable_root=False, writable_root_on_disk=False)


def _volume_at(config: ContainerConfig, path: str) -> Volume | None:
    above = [mount_point for mount_point in config.volumes if is_below(path, normal(mount_point))]
    return config.volumes[max(above, key=len)] if above else None


def _is_private(volume: Volume | None) -> bool:
    is_anonymous = isinstance(volume, DataVolume) and volume.name is None
    return is_anonymous or isinstance(volume, Tmpfs | Statedir | RootDir)
