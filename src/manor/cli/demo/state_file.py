"""cluster.json: the resources of a demo cluster, recorded so that another process can use or remove them."""

from __future__ import annotations

from pathlib import Path

import msgspec

from manor.cli.demo.node import NodeSpec, Running
from manor.config.errors import ManorError
from manor.host.kernel.files import write_whole

FILE = "cluster.json"


class NoCluster(ManorError):
    """The directory has no valid cluster.json."""


class ClusterRecord(msgspec.Struct, kw_only=True):
    """Written before the resources it names are created, so that none can leak."""

    bridge: str
    host_address: str  # with its prefix length
    cgroup: str
    boot_id: str
    nodes: dict[str, NodeSpec]
    running: dict[str, Running]


def read_record(directory: Path) -> ClusterRecord:
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=ClusterRecord)
    except FileNotFoundError:
        raise NoCluster(f"{directory}: no cluster is here; `manor demo` makes one") from None
    except msgspec.MsgspecError as error:
        raise NoCluster(f"{directory / FILE}: not the record of a cluster ({error}); remove the directory") from None


def write_record(directory: Path, record: ClusterRecord) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    write_whole(directory / FILE, msgspec.json.format(msgspec.json.encode(record)))
