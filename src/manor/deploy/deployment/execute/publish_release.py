"""Publish a release under a version name that no concurrent deployment has taken."""

from __future__ import annotations

from functools import partial
from typing import Final
from urllib.parse import quote

from manor.deploy.client.push import report_publication
from manor.deploy.client.wait import retry
from manor.deploy.deployment.release import BuiltRelease, DeployFailed
from manor.http.client import Call, Client, Refused
from manor.image_delivery.progress import Display
from manor.image_delivery.releases import Publication, encode_release
from manor.model.delivery_errors import NameTaken

NAMES_MAX: Final = 20


def publish_release(agent: Client, release: BuiltRelease, display: Display, *, renumber: bool) -> BuiltRelease:
    """Store a release in the cluster, and return it with the version that it got.

    With `renumber`, a `vDATE.N` that is taken becomes the next one. Raises NameTaken, DeployFailed, ClientError.
    """
    for names_left in reversed(range(NAMES_MAX if renumber else 1)):
        try:
            response = retry(partial(agent.send, *release_call(release), Publication))
            break
        except Refused as error:
            if error.status != 409:
                raise
            if not names_left:
                raise NameTaken(str(error)) from error
        date, _, number = release.version.rpartition(".")
        release = release.with_version(f"{date}.{int(number) + 1}")
    if report_publication(f"{release.name}/{release.version}", response, display) and not response.majority:
        raise DeployFailed(f"{release.name}: {release.version} was not delivered everywhere")
    return release


def release_call(release: BuiltRelease) -> Call:
    path = f"/v1/delivery/runtime/{quote(release.name)}/{quote(release.version)}?majority=1"
    return Call("PUT", path, encode_release(release.metadata))
