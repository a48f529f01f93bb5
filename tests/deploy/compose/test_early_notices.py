"""What a deployment says about volumes before anything is pulled or built, with real image layouts and skopeo."""

import pytest

from manor.deploy.deployment.assemble.compilation import (
    load_compose,
)
from manor.deploy.deployment.assemble.compose_project import prepare_build
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.plan.release_diff import differs
from manor.deploy.deployment.queries import fetch_role
from manor.deploy.deployment.release import DeployFailed
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.http.client import Refused
from manor.image_delivery.releases import Releases, encode_release, read_release, without_mounts
from manor.model.delivery_errors import NameTaken
from manor.model.release import ImageSource, ReleaseSpec
from manor.model.responses import RoleInfo
from manor.vagga.image_store.location import find_store
from manor.vagga.steps.image_config import image_volume_name
from tests.deploy.compose.unbuilt_release import release_with
from tests.deploy.deployment.test_safeguard import Cluster
from tests.vagga.oci_images import layer, write_layout

COMPOSE = """
services:
  pulled: {image: 'oci:image'}
  mounted: {image: 'oci:image', volumes: ['named:/data']}
  discards: {image: 'oci:image', x-manor: {keep-image-volumes: false}}
  built: {build: {context: ., target: last}, x-manor: {autoscale: 1-2}}
  missing: {image: 'oci:missing'}
volumes: {named: }
"""
DOCKERFILE = """
FROM oci:image AS first
ENV HOME=/home/app
VOLUME ["$HOME/files", "/two words"]
FROM scratch AS unused
VOLUME /unused
FROM first AS last
COPY --from=unused / /
VOLUME /cache/ ${SET_BY_THE_BASE}/unknown
"""


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_layout(tmp_path / "image", [layer("app")], Cmd=["/app"], Volumes={"/data": {}})
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "Dockerfile").write_text(DOCKERFILE)
    cluster = Cluster(tmp_path, volumes=())
    cluster.responses["/v1/default-sandbox"] = DefaultSandbox(roles_from_releases=True, public_key="age1")
    return cluster


def prepare(cluster, running, **changes):
    base = {"release": running, "fingerprint_key": "00", "machine": "x86_64"}
    cluster.responses["/v1/delivery/base/shop/v1"], cluster.said = base, []
    source = load_compose(DeployOptions(project_name="shop", **changes))
    review = Review(cluster.say)
    prepare_build(cluster, source, fetch_role(cluster, "shop"), "v1", review)
    review.show_hazards()
    return "\n".join(cluster.said)


def test_the_volumes_of_images_and_dockerfiles_are_announced(cluster):
    text = prepare(cluster, {})
    assert f"pulled: /data is kept in the volume `{image_volume_name('pulled', '/data')}`" in text
    for path in ("/data", "/home/app/files", "/two words", "/cache"):
        assert f"hazard: compose.yaml:6:3: built: volume `{path}` is anonymous" in text
        assert f"add `{image_volume_name('built', path)}:{path}` to `volumes`" in text
    assert len(cluster.said) == 5


def test_a_renamed_service_with_the_same_domain_needs_remove_orphans(cluster, tmp_path):
    routes = "[{domain: a.test, port: 80, timeout: 30s, max-body-size: 1Mi}]"
    (tmp_path / "compose.yaml").write_text(f"services: {{api: {{image: 'oci:x', x-manor: {{routes: {routes}}}}}}}")
    cluster.responses.setdefault("/v1/schedule", {})
    running = {"daemons": {"web": {}}, "role": {"daemons": {"web": {"domains": ["a.test:80"]}}}}
    with pytest.raises(DeployFailed, match="removed service `web` still has; deploy with --remove-orphans"):
        prepare(cluster, running)
    assert "web (will be stopped" in prepare(cluster, running, remove_orphans=True)


def test_a_renamed_service_on_the_same_volume_is_refused(cluster):
    with pytest.raises(DeployFailed, match="`mounted` and the removed service `db` would share the volume `named`"):
        prepare(cluster, {"daemons": {"db": {"named_volumes": ["named"]}}})


def test_remove_orphans_allows_that_rename(cluster):
    running = {"daemons": {"db": {"named_volumes": ["named"]}}}
    assert "db (will be stopped" in prepare(cluster, running, remove_orphans=True)


def test_a_volume_stays_external_until_a_service_mounts_it_as_an_ordinary_one(cluster, tmp_path):
    prepare(cluster, {"external_volumes": ["archive", "named"]})
    assert read_release(find_store(tmp_path) / ".compose/shop/release.yaml", "image")["external_volumes"] == ["archive"]


@pytest.mark.parametrize(("remove_orphans", "networks"), [(False, ["data"]), (True, None)])
def test_a_kept_orphan_stays_in_its_shared_networks(cluster, tmp_path, remove_orphans, networks):
    role = {"networks": ["data", "other"], "daemons": {"db": {"networks": ["data", "shop_default"]}}}
    prepare(cluster, {"daemons": {"db": {}}, "role": role}, remove_orphans=remove_orphans)
    document = read_release(find_store(tmp_path) / ".compose/shop/release.yaml", "image")
    assert document["role"].get("networks") == networks


def test_a_kept_orphan_stays_out_of_backups(cluster, tmp_path):
    prepare(cluster, {"daemons": {"db": {"named_volumes": ["cache"]}}, "role": {"no-backup": ["cache", "other"]}})
    assert read_release(find_store(tmp_path) / ".compose/shop/release.yaml", "image")["role"]["no-backup"] == ["cache"]


def test_the_release_names_its_project_and_that_alone_is_no_change(cluster, tmp_path):
    prepare(cluster, {})
    document = read_release(find_store(tmp_path) / ".compose/shop/release.yaml", "image")
    assert document["project"] == {"name": "shop", "kind": "compose"}
    assert (document["encrypted"], document["daemons"]["pulled"]["hostname"]) == ({}, {})  # as older clients write
    assert ReleaseSpec.read(document).daemons["built"].source == ImageSource(build=".")

    earlier = {key: value for key, value in without_mounts(document).items() if key != "project"}
    stored = Releases(tmp_path / "runtime")
    stored.put("shop", "v1", encode_release(document))
    assert stored.holds("shop", "v1", encode_release(earlier))
    with pytest.raises(NameTaken):
        stored.holds("shop", "v1", encode_release(earlier | {"project": "a user's own key"}))

    class OlderNode:
        def send(self, method, path, body, _into):
            if body != encode_release(earlier):
                raise Refused("exists with other metadata", 409, {})

    assert not differs(OlderNode(), release_with(document), RoleInfo(version="v1"))
    assert differs(OlderNode(), release_with(document | {"external_volumes": ["named"]}), RoleInfo(version="v1"))
