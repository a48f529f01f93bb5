"""Read a container config, with the files that it extends and its secrets."""

from __future__ import annotations

import posixpath
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from manor.config.dialect import LITHOS
from manor.config.errors import Position
from manor.config.loader import ConfigError, Document, Parsed, Problem, load, parse, read_bounded
from manor.host.kernel.rooted_paths import read_inside
from manor.host.lithos_files.container import ContainerConfig, SecretEnviron

Warn = Callable[[Problem], None]
EXTENDS_DEPTH_MAX: Final = 8
MERGED_OPTIONS: Final = ("environ", "secret-environ", "volumes", "variables", "tcp-ports", "ulimits", "extra-hosts")


def read_container(image: Path, config: str, *, warn: Warn | None = None) -> Document[ContainerConfig]:
    """Read a container config from an image, including its `extends` and `secret-environ-file`.

    No symlink or `..` can lead out of the image.
    """

    def read_base(name: str, extended_by: str) -> tuple[bytes, str]:
        file = posixpath.normpath(posixpath.join(posixpath.dirname(extended_by), name))
        return _read_inside(image, file, f"`extends` in {extended_by}"), file

    text = _read_inside(image, config, "the entry's `config`")
    document = _parse_with_bases(text, config, read_base, warn).load(ContainerConfig)
    if (beside := document.value.secret_environ_file) is None:
        return document
    file = posixpath.normpath(posixpath.join(posixpath.dirname(document.at("secret_environ_file").file), beside))
    secrets = load(_read_inside(image, file, "`secret-environ-file`"), file, SecretEnviron, LITHOS, warn=warn)
    return msgspec.structs.replace(
        document, value=msgspec.structs.replace(document.value, secret_environ=secrets.value)
    )


def _parse_with_bases(
    text: bytes, file: str, read_base: Callable[[str, str], tuple[bytes, str]], warn: Warn | None, depth: int = 0
) -> Parsed:
    """Parse a container config and merge in the chain of files that it `extends`."""
    parsed = parse(text, file, LITHOS, warn=warn)
    name, at = parsed.option("extends") or (None, None)
    if name is not None and at is not None and "\0" not in name:
        if depth == EXTENDS_DEPTH_MAX:
            what = f"`extends` forms a cycle or is nested more than {EXTENDS_DEPTH_MAX} deep; remove this one"
            raise ConfigError([Problem(at, what, "Validation Error")])
        parsed.inherit(_parse_with_bases(*read_base(name, file), read_base, warn, depth + 1), MERGED_OPTIONS)
    return parsed


def _read_inside(image: Path, file: str, named_by: str) -> bytes:
    try:
        return read_inside(image, file, LITHOS.bytes_max + 1)
    except OSError as error:
        what = f"cannot read this file of the image {image}: {error.strerror}; check {named_by}"
        raise ConfigError([Problem(Position(file, 1, 1), what, "Decode Error")]) from error


def load_container_file(path: Path, *, warn: Warn | None = None) -> Document[ContainerConfig]:
    """Read a container config outside an image. An absolute `extends` is looked up beside the file, by its name."""

    def read_base(name: str, extended_by: str) -> tuple[bytes, str]:
        base = Path(extended_by).parent / (posixpath.basename(name) if name.startswith("/") else name)
        return read_bounded(base, str(base), LITHOS), str(base)

    parsed = _parse_with_bases(read_bounded(path, str(path), LITHOS), str(path), read_base, warn)
    return msgspec.structs.replace(parsed.load(ContainerConfig), files=(path,))
