"""Delete the copies of a volume: through the API if the token has that right, and otherwise as root over SSH."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Final
from urllib.parse import urlencode

from manor.config.errors import ManorError
from manor.delivery.retry import retrying
from manor.deployment.node_features import require_feature
from manor.deployment.replicated_volumes import fetch_storage, wait_until_unlisted
from manor.features import Feature
from manor.http.client import NotAuthorised, Refused
from manor.trust.tokens import CLUSTER, Identity
from manor.verwalter.models import Caller
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.node_streams import run_on
from manor.volumes.replication import volume_of

RIGHT: Final = "a token with `--delete-volumes`"
DELETED_WITHIN_S: Final = 140.0  # longer than a node waits for a forwarded request
RETRY_FOR_S: Final = 60.0  # the node may not have the schedule without the volume yet
RETRY_EVERY_S: Final = 1.0


class VolumeRemoval:
    """Methods raise ManorError."""

    def __init__(self, transfer: VolumeAccess, key: str, *, stays_pinned: bool) -> None:
        """With `stays_pinned`, or while Ceph is down, only the copy on a disk is deleted, which always needs root."""
        caller = retrying(lambda: transfer.agent.get("/v1/whoami", Caller))
        self._transfer = transfer
        self._key = key
        self._token = Identity(caller.name or "", caller.role or "viewer", tuple(caller.acts_on))
        self._storage = fetch_storage(transfer.agent)
        self._outage = "" if stays_pinned or self._storage.pool is None else self._storage.pool.error
        self._keeps_images = stays_pinned or bool(self._outage)
        self._uses_api = self._token.deletes_volumes and not self._keeps_images

    def check(self, hosts: Iterable[str], *, forgets: bool) -> None:
        """Refuse what would fail for lack of a right or of Ceph, before anything is changed."""
        if self._outage and any(volume.name == self._key and volume.image for volume in self._storage.volumes):
            raise ManorError(
                f"nothing was changed, because {self._key} is replicated, and {self._outage}; "
                "see `manor storage status`"
            )
        token = self._token
        if forgets and not self._uses_api and token.projects and not token.covers(CLUSTER):
            raise NotAuthorised(f"nothing was changed, because deleting {self._key} needs {RIGHT}")
        for host in hosts:
            if self._uses_api:
                self._request(host, check="1")
            else:
                self._require_root(host)

    def require_no_image(self) -> None:
        """A node deletes an unpinned volume with its images, which the removal of one copy has not asked for."""
        for image in self._storage.unused_images:
            if volume_of(image) == self._key:
                remedy = f"copy its data out if you need it, and run `manor storage remove {image}` first"
                raise ManorError(f"nothing was changed, because this would also delete the image {image}; {remedy}")

    def delete(self, host: str) -> None:
        if self._uses_api:
            self._request(host)
        elif self._storage.enabled and not self._keeps_images:
            self._transfer.on_node(host, "remove-with-images", self._key)
        else:
            self._transfer.on_node(host, "remove", self._key)
            if self._outage:
                remedy = "`manor storage status` lists them once it is back"
                self._transfer.say(f"warning: Ceph is down, so any old images of {self._key} stay; {remedy}")
            return
        wait_until_unlisted(self._transfer.agent, lambda image: volume_of(image) == self._key)

    def _require_root(self, host: str) -> None:
        try:
            run_on(host, self._transfer.remote(host).command("true"))
        except ManorError as error:
            needed = f"root on {host}" if self._keeps_images else f"root on {host}, or {RIGHT}"
            raise ManorError(f"nothing was changed, because deleting {self._key} needs {needed}: {error}") from error

    def _request(self, host: str, **query: str) -> None:
        agent = replace(self._transfer.agent, answer_within_s=DELETED_WITHIN_S)
        deadline = time.monotonic() + RETRY_FOR_S
        while True:
            try:
                agent.send("POST", f"/v1/delete_volume?{urlencode({'node': host, **query})}", {"volume": self._key})
            except Refused as error:
                if error.status in (404, 405):
                    require_feature(agent, Feature.DELETE_VOLUME, "to delete volumes for a token")
                if error.status not in (409, 503) or time.monotonic() > deadline:
                    raise ManorError(f"{host}: {error.document.get('error') or error}") from error
                time.sleep(RETRY_EVERY_S)
            else:
                return
