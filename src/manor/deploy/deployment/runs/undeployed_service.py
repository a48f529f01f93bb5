"""Build and deliver the image of a service that is not deployed, such as one in a profile, for `manor run`."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.assemble.build_images import build_containers, needs_node
from manor.deploy.deployment.assemble.compilation import Compilation, ComposeSource
from manor.deploy.deployment.assemble.compose_project import ComposeProject
from manor.deploy.deployment.assemble.node_build import open_node_build
from manor.deploy.deployment.execute.upload import deliver
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.release import BuiltRelease
from manor.deploy.deployment.session import Session
from manor.deploy.provision.clusters import Cluster
from manor.host.lithos_files.container_file import read_container
from manor.http.client import Client
from manor.image_delivery.progress import Display
from manor.image_delivery.source import find_source
from manor.model.release import ReleaseSpec
from manor.model.role_state import Setup
from manor.vagga.image_store.location import find_store

CONFIG = "/config/service.yaml"


def deliver_undeployed(cluster: Cluster, agent: Client, source: ComposeSource, service: str, display: Display) -> Setup:
    """Send the service's image to the nodes. No release is published, so nothing that runs changes."""
    with ExitStack() as workspace:
        review = Review(display.say)
        compiled = ComposeProject(source).compile(Session(Connection(agent), display), review, workspace)
        review.confirm()
        return _build_and_deliver(cluster, agent, compiled, service, display)


def _build_and_deliver(cluster: Cluster, agent: Client, compose: Compilation, service: str, display: Display) -> Setup:
    container = compose.native.images[service]
    if needs_node(compose.native.containers):
        with open_node_build(agent, compose, display) as on_node:
            built = on_node.build(ProjectRole(image=container, images={service: container}), refresh=False)
            release = _release(compose, container, Path(built.image))
            on_node.deliver(release)
    else:
        command = ["--file", str(compose.vagga_file), "_build", "--layered"]
        build_containers(compose.root, [container], display, command, compose.native.labels)
        release = _release(compose, container, find_store(compose.root) / container)
        deliver(cluster, release, display, publish=False)
    config = read_container(find_source(release.image).root, CONFIG).value
    volumes = list(config.named_volumes)
    shipped = list(config.shipped_volumes)
    return Setup(image=release.image_name, config=CONFIG, volumes=volumes, shipped_volumes=shipped)


def _release(compose: Compilation, container: str, image: Path) -> BuiltRelease:
    image_name = find_source(image).name or image.name
    return BuiltRelease(compose.name, ProjectRole(image=container), image, image_name, ReleaseSpec())
