"""One request to Ceph, as JSON on standard input. `pool.py` is the other end.

The system's Python runs this file, because the bindings of librados and librbd come with the distribution's Ceph. So it
imports nothing of manor's. As a separate process, it can be ended while Ceph does not respond.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, Final

_TIMEOUT_S: Final = 10
_PROBE_OBJECTS: Final = 4  # of each observer, so that together they are likely to involve every OSD
_ALLOCATION_LOCK: Final = ("manor.allocation", "allocation", "")
_ALLOCATION_LEASE_S: Final = 60  # longer than `pool.py` lets an allocation take


class _Calls:
    def __init__(self, rados: Any, rbd: Any, cluster: Any, pool: str) -> None:
        self._rados = rados
        self._rbd = rbd
        self._cluster = cluster
        self._pool_name = pool

    @cached_property
    def _pool(self) -> Any:
        return self._cluster.open_ioctx(self._pool_name)

    def monitor(self, command: dict[str, Any], data: str = "") -> Any:
        status, output, message = self._cluster.mon_command(json.dumps(command | {"format": "json"}), data.encode())
        if status:
            sys.exit(f"ceph {command['prefix']}: {message or os.strerror(-status)}")
        return json.loads(output) if output.strip() else None

    def images(self) -> dict[str, int]:
        return self._of_each_image(lambda image: image.size())

    def _of_each_image(self, read: Callable[[Any], Any]) -> dict[str, Any]:
        found = {}
        for name in self._rbd.RBD().list(self._pool):
            with (
                contextlib.suppress(self._rbd.ImageNotFound),
                self._rbd.Image(self._pool, name, read_only=True) as image,
            ):
                found[name] = read(image)
        return found

    def observe(self, node: str, is_external: bool, has_all_rights: bool) -> dict[str, Any]:
        """Return the monitors' view of the pool, and as much of the rest as the OSDs respond to."""
        found = {"osd_map": self.monitor({"prefix": "osd dump"}), "quorum": self.monitor({"prefix": "quorum_status"})}
        try:
            self._take_locks(node)
            images = self._of_each_image(lambda image: (image.size(), list(image.watchers_list())))
            found["images"] = {name: size for name, (size, _) in images.items()}
            found["unmapped"] = sorted(name for name, (_, watchers) in images.items() if not watchers)
        except (self._rados.Error, self._rbd.Error) as error:
            found["error"] = os.strerror(getattr(error, "errno", None) or 0)
        if is_external:
            counts = self.monitor({"prefix": "status"})["pgmap"]["pgs_by_state"]
            groups = [{"state": count["state_name"]} for count in counts]
            return found | {"groups": groups, "usage": self.monitor({"prefix": "df"})}
        found["disks"] = self.monitor({"prefix": "osd metadata"})
        for pool in found["osd_map"]["pools"]:
            if has_all_rights and pool["pool_name"] == self._pool_name:
                found["groups"] = list(self._groups(pool["pool"], pool["pg_num"]))
        return found

    def _take_locks(self, node: str) -> None:
        """Lock some probe objects, to test that the OSDs can.

        An OSD that cannot load its object classes serves a mapped image, but lets no other node lock it.
        """
        for number in range(_PROBE_OBJECTS):
            with contextlib.suppress(self._rados.ObjectBusy):
                self._pool.lock_exclusive(f"manor.probe.{node}.{number}", "probe", "", duration=1)

    def _groups(self, pool: int, count: int) -> Iterator[dict[str, Any]]:
        """Yield the state of each placement group, stopping at the first query that fails.

        The states come from the primary OSDs, so they are current and need no manager.
        """
        for group in (f"{pool}.{number:x}" for number in range(count)):
            status, output, _ = self._tell_group(group, "query")
            if status:
                yield {"state": "unknown"}
                return
            found = json.loads(output)
            yield {"id": group, "state": found["state"], "acting": found["acting"]}

    def scrub(self, group: str) -> None:
        """Make the periodic deep scrub due, which also repairs."""
        if self._tell_group(group, "schedule-deep-scrub")[0] == 0:
            return
        for prefix in ("deep_scrub", "scrub"):  # in Ceph 16, the first only makes the next scrub a deep one
            if self._tell_group(group, prefix)[0]:
                sys.exit(f"Ceph refuses to scrub placement group {group}")

    def _tell_group(self, group: str, prefix: str) -> Any:
        return self._cluster.pg_command(group, json.dumps({"prefix": prefix, "pgid": group, "format": "json"}), b"")

    def allocate(self, name: str, size: int, capacity: int) -> int:
        """Create or enlarge an RBD image. Returns how many bytes the pool lacks for that."""
        with self._allocating():
            sizes = self.images()
            if sizes.get(name, 0) >= size:
                return 0
            if (lacking := sum((sizes | {name: size}).values()) - capacity) > 0:
                return lacking
            if name in sizes:
                with self._rbd.Image(self._pool, name) as image:
                    image.resize(size, allow_shrink=False)
            else:
                features = self._rbd.RBD_FEATURE_LAYERING | self._rbd.RBD_FEATURE_EXCLUSIVE_LOCK
                self._rbd.RBD().create(self._pool, name, size, old_format=False, features=features)
        return 0

    @contextlib.contextmanager
    def _allocating(self) -> Iterator[None]:
        while True:
            try:
                self._pool.lock_exclusive(*_ALLOCATION_LOCK, duration=_ALLOCATION_LEASE_S)
                break
            except self._rados.ObjectBusy:
                time.sleep(0.2)
        try:
            yield
        finally:
            self._pool.unlock(*_ALLOCATION_LOCK)

    def remove(self, name: str) -> bool:
        """Delete an RBD image; return False while a node has it mapped."""
        try:
            self._rbd.RBD().remove(self._pool, name)
        except self._rbd.ImageNotFound:
            pass
        except (self._rbd.ImageBusy, self._rbd.ReadOnlyImage):
            return False
        return True


def _main() -> None:
    import rados
    import rbd

    request = json.load(sys.stdin)
    timeouts = dict.fromkeys(("client_mount_timeout", "rados_mon_op_timeout"), str(_TIMEOUT_S))
    if request["call"] == "observe":
        timeouts["rados_osd_op_timeout"] = str(_TIMEOUT_S)
    settings = timeouts | {"log_to_stderr": "false", "err_to_stderr": "false"}
    try:
        with rados.Rados(rados_id=request["user"], conffile=request["conf"], conf=settings) as cluster:
            call = getattr(_Calls(rados, rbd, cluster, request["pool"]), request["call"])
            json.dump(call(**request["arguments"]), sys.stdout)
    except rados.TimedOut:
        sys.exit("no majority of Ceph's monitors responds")
    except (rados.Error, rbd.Error) as error:
        sys.exit(f"Ceph: {error}")


if __name__ == "__main__":
    _main()
