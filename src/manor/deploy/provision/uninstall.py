"""Remove what a stopped lithos has left in the kernel. The package runs this before its files are deleted.

lithos cleans up when it stops, but not while a one-off command runs, or if it was killed.
"""

from __future__ import annotations

import contextlib
from typing import Final

from manor.deploy.client.wait import DeadlineExceeded, Done, Outcome, Waiting, poll
from manor.host.kernel import cgroups, mounts
from manor.host.lithos_files.master_config import DEFAULT_MASTER_CONFIG
from manor.host.lithos_files.state import RecordStore
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.network.router import Router

_OWNERS_FINISH_WITHIN_S: Final = 10.0


def main() -> None:
    config, places = read_master_config(DEFAULT_MASTER_CONFIG)
    if places.records.is_dir():
        _kill_containers(RecordStore(places.records))
    Router(config, places).remove()
    while mounts.is_mount_point(places.devices):
        mounts.unmount(places.devices, lazy=True)


def _kill_containers(records: RecordStore) -> None:
    """Kill all containers, and let the commands that own them clean up."""
    for record in records.read_all()[0]:
        if record.cgroup:
            cgroups.kill_all(record.cgroup)

    def cleaned_up(_waited_s: float) -> Outcome[None]:
        return Waiting("the containers' removal") if records.read_all()[0] else Done(None)

    with contextlib.suppress(DeadlineExceeded):
        poll(cleaned_up, within_s=_OWNERS_FINISH_WITHIN_S, every_s=0.1, say=lambda _: None)


if __name__ == "__main__":
    main()
