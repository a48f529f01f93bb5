"""The public door of lithos: structs and readers of its config files, of status.json, and of what processes wrote.

    read_master(path)                     /etc/lithos/master.yaml; `Places.of(...)` has the paths that follow
    read_sandbox(path)                    SANDBOXES_DIR/NAME.yaml
    read_processes(path)                  PROCESSES_DIR/NAME.yaml
    read_container(image, "/config/x.yaml")   a file inside an image, looked up as if the image were `/`
    read_status(path)                     RUNTIME_DIR/status.json
    output_files(places.output, sandbox)  the logs of a sandbox or process; an `OutputReader` reads and follows one

Each config reader gives a `Document`: the value, and the place of everything in it. What cannot be read, or is wrong,
is a ConfigError with all problems. What one file alone cannot say (is the user allowed?) is in `rules/`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from manor.config.dialect import LITHOS
from manor.config.errors import Position
from manor.config.loader import ConfigError, Document, Problem, load, load_file
from manor.kernel.rooted_paths import read_inside
from manor.lithos.formats.container import ContainerConfig, SecretEnviron
from manor.lithos.formats.field_types import InstanceName, is_plain_name, is_process_name
from manor.lithos.formats.master_config import DEFAULT_MASTER_CONFIG, MasterConfig, Places
from manor.lithos.formats.output import Line, OutputReader, Written, output_files
from manor.lithos.formats.processes import ProcessEntry, ProcessesConfig, name_problems
from manor.lithos.formats.sandbox import SandboxConfig
from manor.lithos.formats.state import InstanceStatus, MasterStatus, read_status

__all__ = [
    "DEFAULT_MASTER_CONFIG",
    "ConfigError",
    "ContainerConfig",
    "InstanceName",
    "InstanceStatus",
    "Line",
    "MasterConfig",
    "MasterStatus",
    "OutputReader",
    "Places",
    "ProcessEntry",
    "ProcessesConfig",
    "SandboxConfig",
    "Written",
    "is_plain_name",
    "is_process_name",
    "load_container_file",
    "output_files",
    "parse_processes",
    "read_container",
    "read_master",
    "read_processes",
    "read_sandbox",
    "read_status",
    "sandbox_names",
]

Warn = Callable[[Problem], None]

SANDBOX_SUFFIX: Final = ".yaml"


def read_master(path: Path = DEFAULT_MASTER_CONFIG) -> Document[MasterConfig]:
    return load_file(path, MasterConfig, LITHOS)


def sandbox_names(directory: Path) -> list[str]:
    """The names of the sandbox files of a directory, in order; whether a name is legal is not asked. Raises OSError."""
    return sorted(
        path.name.removesuffix(SANDBOX_SUFFIX)
        for path in directory.iterdir()
        if path.name.endswith(SANDBOX_SUFFIX) and not path.name.startswith((".", "#")) and path.is_file()
    )


def read_sandbox(path: Path, *, warn: Warn | None = None) -> Document[SandboxConfig]:
    """The name of a sandbox is that of its file, and must be one that instances can bear."""
    name = path.name.removesuffix(SANDBOX_SUFFIX)
    if not is_plain_name(name):
        text = f"sandbox name `{name}` is longer than 64 characters, or has others than letters, digits, `_.-`"
        raise ConfigError([Problem(Position(str(path), 1, 1), f"{text}; rename the file", "Validation Error")])
    return load_file(path, SandboxConfig, LITHOS, warn=warn)


def read_processes(path: Path, *, warn: Warn | None = None) -> Document[ProcessesConfig]:
    return _with_legal_names(load_file(path, ProcessesConfig, LITHOS, warn=warn))


def parse_processes(text: bytes, file: str, *, warn: Warn | None = None) -> Document[ProcessesConfig]:
    return _with_legal_names(load(text, file, ProcessesConfig, LITHOS, warn=warn))


def _with_legal_names(document: Document[ProcessesConfig]) -> Document[ProcessesConfig]:
    problems = [document.problem(path, text) for path, text in name_problems(document.value)]
    if problems:
        raise ConfigError(problems)
    return document


def read_container(image: Path, config: str, *, warn: Warn | None = None) -> Document[ContainerConfig]:
    """A container config in an image directory, with the secrets of its `secret-environ-file`.

    No symbolic link and no `..` leads out of the image.
    """
    document = load(_read_inside(image, config, "the entry's `config`"), config, ContainerConfig, LITHOS, warn=warn)
    if (beside := document.value.secret_environ_file) is None:
        return document
    file = posixpath.normpath(posixpath.join(posixpath.dirname(config), beside))
    secrets = load(_read_inside(image, file, "`secret-environ-file`"), file, SecretEnviron, LITHOS, warn=warn)
    return msgspec.structs.replace(
        document, value=msgspec.structs.replace(document.value, secret_environ=secrets.value)
    )


def _read_inside(image: Path, file: str, named_by: str) -> bytes:
    try:
        return read_inside(image, file, LITHOS.bytes_max + 1)
    except OSError as error:
        what = f"cannot read this file of the image {image}: {error.strerror}; check {named_by}"
        raise ConfigError([Problem(Position(file, 1, 1), what, "Decode Error")]) from error


def load_container_file(path: Path, *, warn: Warn | None = None) -> Document[ContainerConfig]:
    """A container config outside of any image."""
    return load_file(path, ContainerConfig, LITHOS, warn=warn)
