"""Tell whether a container's image or service sets a variable itself. As in Docker, no default replaces it then."""

from __future__ import annotations

from pathlib import Path

from manor.config.errors import ConfigError
from manor.host.container.accounts import find_account
from manor.host.lithos_files.container import ContainerConfig
from manor.host.lithos_files.processes import entry_of_instance
from manor.host.lithos_files.state import Record
from manor.image_delivery.layers import locate


def sets_variable(config: ContainerConfig, image: Path, name: str) -> bool:
    """Return whether the config sets the variable on purpose.

    The config of an OCI image always has HOME, so a HOME that is just its user's home directory does not count.
    """
    if name in config.secret_environ:
        return True
    if name == "HOME" and name in config.environ:
        return config.environ[name] != find_account(image, str(config.user_id or 0), locate).home
    return name in config.environ


def container_sets_variable(record: Record, name: str) -> bool:
    """Return `sets_variable` for a running container."""
    config = read_config_of(record)
    return config is not None and sets_variable(config, Path(record.image), name)


def read_config_of(record: Record) -> ContainerConfig | None:
    """Return the config of a running container, or None if its image has changed or is gone."""
    # `manor exec` seldom needs the config, and importing its reader would take a sixth of its time on the node.
    from manor.host.lithos_files.container_file import read_container

    try:
        return read_container(Path(record.image), entry_of_instance(record.config).config, warn=lambda _: None).value
    except ConfigError:
        return None
