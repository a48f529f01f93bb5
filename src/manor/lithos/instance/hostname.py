"""A container's host name, and its /etc/hostname."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Final

from manor.host.lithos_files.container import Persistent
from manor.http.trust.node_name import node_name
from manor.lithos.validation.image import is_regular_in_image
from manor.lithos.validation.results import Instance

ETC_HOSTNAME: Final = "/etc/hostname"
LABEL_LENGTH_MAX: Final = 63


def hostname_of(instance: Instance) -> str | None:
    """Return the host name that the config asks for, or None if the container has the node's."""
    config, index = instance.container, instance.name.index
    if config.stateful_hostname is not None and _is_stateful(instance):
        is_numbered = config.unique_hostname and index > 0
        return _with_suffix(config.stateful_hostname, str(index)) if is_numbered else config.stateful_hostname
    if config.hostname is None or not config.unique_hostname:
        return config.hostname
    identity = os.fsencode(f"{node_name()}/{instance.name}")
    return _with_suffix(config.hostname, hashlib.blake2b(identity, digest_size=3).hexdigest())


def write_hostname(instance: Instance, files: Path) -> tuple[str, ...]:
    """Write /etc/hostname into `files` if it is to be mounted. Returns its path in the container, if so."""
    name = hostname_of(instance)
    if name is None or not (instance.limits.own_ids or is_regular_in_image(instance.image, ETC_HOSTNAME)):
        return ()
    file = files / os.path.basename(ETC_HOSTNAME)
    file.write_text(f"{name}\n")
    file.chmod(0o644)
    return (ETC_HOSTNAME,)


def _is_stateful(instance: Instance) -> bool:
    config = instance.container
    has_host_path = any(isinstance(volume, Persistent) for volume in config.volumes.values())
    return has_host_path or bool(config.named_volumes)


def _with_suffix(name: str, suffix: str) -> str:
    return f"{name[: LABEL_LENGTH_MAX - len(suffix) - 1]}-{suffix}"
