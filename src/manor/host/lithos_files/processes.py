"""The processes file: what runs in one sandbox. An orchestrator writes it and lithos_switch installs it."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from manor.config.units import AbsolutePath, Range
from manor.host.lithos_files.field_types import COMMAND_PREFIX, OptionPath, is_process_name

VARIABLES_MAX: Final = 65_536  # characters; they are copied into each record, whose size is limited


class ProcessEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One named item: a Daemon with its instances, or a Command for lithos_cmd."""

    kind: Literal["Daemon", "Command"] = "Daemon"
    instances: Annotated[int, Range(0, 100_000)] = 1
    first_index: Annotated[int, Range(0, 100_000)] = 0
    image: str
    config: AbsolutePath
    variables: dict[str, str] = {}
    after: tuple[str, ...] = ()
    keep_layers: Annotated[int, Range(0, 100_000)] = 0
    layer_key: str | None = None  # stands for the image in `layer_pool`
    stop_on_error: str | None = None  # the id of the boot during which `restart: auto` takes an error as final

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        length = sum(len(name) + len(value) for name, value in self.variables.items())
        if length > VARIABLES_MAX:
            yield ("variables",), f"all variables together have {length} characters; write at most {VARIABLES_MAX}"

    @property
    def indexes(self) -> range:
        return range(self.first_index, self.first_index + self.instances)

    @property
    def instance_config(self) -> str:
        """The canonical JSON of each instance: equal strings mean that a running container is up to date."""
        document: dict[str, Any] = {"image": self.image, "config": self.config}
        if self.variables:
            document["variables"] = dict(sorted(self.variables.items()))
        if self.layer_key:
            document["layer_key"] = self.layer_key
        return _compact(document)

    @property
    def layer_pool(self) -> str:
        """The name that the kept writable layers of entries with the same key or image, config and variables share."""
        keyed = msgspec.structs.replace(self, image=self.layer_key or self.image, layer_key=None)
        return hashlib.blake2b(keyed.instance_config.encode(errors="surrogatepass"), digest_size=12).hexdigest()


ProcessesConfig = dict[str, ProcessEntry]
"""PROCESSES_DIR/NAME.yaml: process name -> entry."""


def name_problems(entries: Mapping[str, ProcessEntry]) -> Iterable[tuple[OptionPath, str]]:
    """Report invalid process names."""
    for name in entries:
        if name.startswith(COMMAND_PREFIX):
            yield (name,), f"process name `{name}` starts with `{COMMAND_PREFIX}`, which is reserved for commands"
        elif not is_process_name(name):
            text = f"process name `{name}` must be at most 64 characters: letters, digits and `_.-`"
            yield (name,), text


def entry_of_instance(instance_config: str) -> ProcessEntry:
    """Decode an instance's entry from the canonical JSON in its record. Raises ValueError for anything else."""
    try:
        return msgspec.json.decode(instance_config, type=ProcessEntry)
    except msgspec.MsgspecError as error:
        raise ValueError(f"not an instance config: {error}") from error


def config_log_document(entries: Mapping[str, ProcessEntry]) -> str:
    """Return the compact JSON of a whole file, as the config log keeps it."""
    return _compact({name: _log_entry(entry) for name, entry in sorted(entries.items())})


def _log_entry(entry: ProcessEntry) -> dict[str, Any]:
    found: dict[str, Any] = {"instances": entry.instances, "image": entry.image, "config": entry.config}
    if entry.variables:
        found["variables"] = dict(sorted(entry.variables.items()))
    return {**found, "kind": entry.kind}


def _compact(document: object) -> str:
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False)
