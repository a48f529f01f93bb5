"""The pool of RBD images, and the kernel's mappings of them."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.config.display import format_size
from manor.config.polling import wait_for
from manor.host.ceph.config import CEPH_CONF, YEAR_S, StorageConfig, read_config
from manor.host.ceph.health import Observation, OsdMap, judge_pool
from manor.host.ceph.programs import StorageError, run
from manor.model.volumes.replication import PoolHealth, volume_of

# Without `exclusive`, two nodes pass the lock back and forth, and both write. Without `noshare`, fencing one image
# would cut off the node's others.
MAP_OPTIONS: Final = "exclusive,noshare,ms_mode=secure,lock_timeout=30,mount_timeout=30"
_CALLS: Final = ("/usr/bin/python3", "-I", str(Path(__file__).with_name("librados_calls.py")))
_CALL_WITHIN_S: Final = 45
_RELEASED_WITHIN_S: Final = 60.0
# timeout(1) exits with this status when the time is up.
_TIMED_OUT: Final = 124


class _Mapping(msgspec.Struct):
    pool: str
    name: str
    device: str


@dataclass(frozen=True, slots=True)
class Pool:
    """The pool of RBD images, as this node reaches it. Methods raise StorageError and OSError."""

    config: StorageConfig

    def monitor(self, prefix: str, data: str = "", **arguments: object) -> Any:
        """Send a command to the monitors, as `ceph` does."""
        return self._call("monitor", command={"prefix": prefix, **arguments}, data=data)

    def osd_map(self) -> OsdMap:
        return msgspec.convert(self.monitor("osd dump"), OsdMap)

    def observe(self) -> Observation:
        """Query the state of the pool and its daemons.

        Only a server may query placement groups, so elsewhere they are unknown unless Ceph has a manager.
        """
        config = self.config
        found = self._call(
            "observe", node=config.node, is_external=not config.servers, has_all_rights=bool(config.admin_key)
        )
        return msgspec.convert(found, Observation)

    def health(self) -> PoolHealth:
        try:
            return judge_pool(self.config, self.observe())
        except StorageError as error:
            return PoolHealth(error=str(error))

    def require_lasting_fence(self) -> None:
        """Fence a client that does not exist, the way the kernel fences an old holder, and read when that expires."""
        client = f"127.0.0.1:0/{1 + secrets.randbelow(1 << 30)}"
        self.monitor("osd blocklist", blocklistop="add", addr=client)
        osd_map = self.osd_map()
        until = datetime.fromisoformat(osd_map.blocklist.get(client, osd_map.modified))
        if (lasts_s := (until - datetime.fromisoformat(osd_map.modified)).total_seconds()) < YEAR_S:
            raise StorageError(
                f"Ceph fences a failed node for only {lasts_s / 60:.0f} minutes, after which it could corrupt a "
                f"volume; run `ceph config set mon mon_osd_blocklist_default_expire {10 * YEAR_S}` there"
            )

    def scrub(self, group: str) -> None:
        self._call("scrub", group=group)

    def images(self) -> dict[str, int]:
        return dict(self._call("images"))

    def allocate(self, image: str, size: int) -> None:
        """Create or enlarge an RBD image, unless the pool could then run full."""
        health = self.health()
        if health.error:
            raise StorageError(health.error)
        if lacking := self._call("allocate", name=image, size=size, capacity=health.capacity):
            raise StorageError(
                f"the pool lacks {format_size(lacking)} for a volume of {format_size(size)}; "
                "choose a smaller `size`, or see `manor storage status` for unused images"
            )

    def create_probe(self, image: str, size: int) -> None:
        """Create a small RBD image for a test, even while volumes take the whole capacity."""
        self._call("allocate", name=image, size=size, capacity=1 << 62)

    def remove(self, image: str) -> None:
        if not wait_for(lambda: self._call("remove", within_s=3600, name=image), _RELEASED_WITHIN_S, 1):
            raise StorageError(f"a node still has {image} mapped; later, run `manor storage remove {image}`")

    def mapped(self) -> dict[str, Path]:
        """Return the device of each RBD image that is mapped on this node."""
        mappings = msgspec.json.decode(self._rbd("list", "--format=json").strip() or "[]", type=list[_Mapping])
        return {mapping.name: Path(mapping.device) for mapping in mappings if mapping.pool == self.config.pool}

    def map(self, image: str) -> Path:
        """Map an RBD image and return its device.

        Ceph refuses while another node holds the image, and fences one that has stopped responding.
        """
        return Path(self._rbd("map", f"--options={MAP_OPTIONS}", f"{self.config.pool}/{image}").strip())

    def unmap(self, device: Path, *, force: bool = False) -> None:
        """Unmap a device.

        With `force`, the device may be open. Either way, this waits for requests that are under way.
        """
        self._rbd("unmap", *(["--options=force"] if force else []), str(device))

    def _rbd(self, *words: str) -> str:
        return run("rbd", f"--conf={CEPH_CONF}", f"--id={self.config.user}", "device", *words)

    def _call(self, call: str, *, within_s: int = _CALL_WITHIN_S, **arguments: object) -> Any:
        user = "admin" if self.config.admin_key else self.config.user
        request = {"conf": str(CEPH_CONF), "user": user, "pool": self.config.pool, "call": call, "arguments": arguments}
        # timeout(1) ends the call even if the caller is killed.
        command = ("timeout", str(within_s), *_CALLS)
        output = run(*command, stdin=json.dumps(request), within_s=None, tolerated=[_TIMED_OUT])
        try:
            return json.loads(output)
        except ValueError:
            raise StorageError(f"Ceph has not responded in {within_s} s") from None


def remove_images_of(key: str) -> None:
    """Delete what the pool has of a volume, if storage is enabled. Raises ManorError, OSError."""
    if (config := read_config()) is None:
        return
    pool = Pool(config)
    for image in pool.images():
        if volume_of(image) == key:
            pool.remove(image)
