"""Lookups and pulls give the image that Docker takes, from a registry on loopback and with the real skopeo."""

import hashlib
import json

import pytest
import zstandard

from manor.vagga.builder_choice import BuilderKind
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.oci_layout import INDEX, read_layout
from manor.vagga.image_store.platforms import Platform, best_match, host_architecture, parse_platform
from manor.vagga.inputs import downloads, registry_config
from manor.vagga.inputs.downloads import Fetcher
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.image_digests import describe_pull
from manor.vagga.inputs.registry_config import find_sources, is_accepted_unsigned
from manor.vagga.inputs.registry_tags import resolve_tag
from manor.vagga.settings import Settings
from tests.vagga.moving_registry import moving_registry
from tests.vagga.oci_images import busybox_layer, layer

DOCKER = "application/vnd.docker"
DIGEST = f"sha256:{'0' * 64}"
ACCEPT, REJECT = [{"type": "insecureAcceptAnything"}], [{"type": "reject"}]
REGISTRIES = """\
[[registry]]
location = "docker.io/team"
mirror = [{ location = "near:5000/hub", insecure = true }, { location = "far.test", pull-from-mirror = "digest-only" }]
[[registry]]
prefix = "old.test"
location = "new.test/old"
[[registry]]
location = "old.test/secret"
blocked = true
[[registry]]
prefix = "*.lan"
insecure = true
"""


@pytest.fixture
def config(tmp_path, monkeypatch):
    """The user's directory for skopeo's settings."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "DOCKER_CONFIG", "CONTAINERS_REGISTRIES_CONF"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(registry_config, "SYSTEM_CONFIG", tmp_path / "etc")
    (directory := tmp_path / ".config/containers").mkdir(parents=True)
    (directory / "policy.json").write_text(json.dumps({"default": ACCEPT}))
    return directory


@pytest.fixture
def registry(tmp_path, config):
    with moving_registry(tmp_path) as registry:
        registry.login = "Basic bWU6c2VzYW1l"
        (config / "auth.json").write_text(json.dumps({"auths": {registry.address: {"auth": "bWU6c2VzYW1l"}}}))
        yield registry


@pytest.fixture
def pull(registry, tmp_path, monkeypatch):
    """Return the tag's image, and the record of it."""
    monkeypatch.setattr(downloads, "PULL_AGAIN_AFTER_S", ())
    (tmp_path / "cache").mkdir()

    def pull(architecture=None):
        fetcher = Fetcher(ProjectFiles(tmp_path), Settings(), tmp_path / "cache", builder=BuilderKind.BUILDAH)
        directory = fetcher.image(f"docker://{registry.image}", architecture)
        return directory, describe_pull(directory, f"docker://{registry.image}", architecture)

    return pull


def push(registry, layers, platform=None, *, is_zstd=False, **settings):
    """Move the tag to an image with Docker's manifest, and return its entry for an index."""
    architecture, _, variant = (platform or host_architecture()).partition("/")
    described = {"os": "linux", "architecture": architecture} | ({"variant": variant} if variant else {})
    ids = [f"sha256:{hashlib.sha256(content).hexdigest()}" for content in layers]
    config = described | {"config": settings, "rootfs": {"type": "layers", "diff_ids": ids}}
    kind = f"{DOCKER}.image.rootfs.diff.tar{'.zstd' * is_zstd}"
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{DOCKER}.distribution.manifest.v2+json",
        "config": registry.add(config, f"{DOCKER}.container.image.v1+json"),
        "layers": [registry.add(zstandard.compress(content) if is_zstd else content, kind) for content in layers],
    }
    entry = registry.add(manifest, manifest["mediaType"])
    registry.latest = entry["digest"]
    return entry | {"platform": described}


def push_index(registry, *platforms):
    """Move the tag to images that have their platform in /platform, and return their digests."""
    entries = [push(registry, [layer(("platform", name.encode(), 0o644, 0))], name) for name in platforms]
    registry.latest = registry.add({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries}, INDEX)["digest"]
    return {name: entry["digest"] for name, entry in zip(platforms, entries, strict=True)}


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ("linux/amd64 linux/x86_64 linux/x86-64 Linux/AMD64 linux/amd64/v1 amd64 x86_64", "amd64"),
        ("linux/aarch64 linux/arm64/v8 linux/arm64/8 linux/arm64/v8.0 arm64", "arm64"),
        ("linux/arm linux/armhf linux/arm/v7 linux/arm/7", "arm"),
        ("linux/armel linux/arm/6 linux/arm/v6", "arm/v6"),
        ("linux/i386 linux/386", "386"),
        ("linux/x86_64/v3", "amd64/v3"),
        ("linux windows/amd64 linux/ linux/a/b/c", None),
    ],
)
def test_platforms_are_spelled_as_by_containerd(texts, expected):
    assert {parse_platform(text) for text in texts.split()} == {expected}


@pytest.mark.parametrize(
    ("offered", "wanted", "expected"),
    [
        ("amd64/v3 386 amd64", "amd64", 2),
        ("amd64 amd64/v2 amd64/v4", "amd64/v3", 1),
        ("amd64/v2 386", "amd64", 1),
        ("amd64/v2 unknown", "amd64", None),
        ("arm64/v9 arm64/v8.2 aarch64/v8", "arm64", 2),
        ("arm/v5 arm/v8 arm/v6", "arm", 2),
        ("s390x ppc64le", "ppc64le", 1),
    ],
)
def test_the_newest_variant_that_can_run_is_chosen(offered, wanted, expected):
    platforms = [Platform("linux", *name.split("/")) for name in offered.split()]
    assert best_match([*platforms, Platform("windows", wanted)], wanted) == expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("redis", [("docker.io", "library/redis", "latest", False)]),
        ("index.docker.io/teams/db:1", [("docker.io", "teams/db", "1", False)]),
        ("team/db:1", [("near:5000", "hub/db", "1", True), ("docker.io", "team/db", "1", False)]),
        (f"team/db:1@{DIGEST}", [
            ("near:5000", "hub/db", DIGEST, True), ("far.test", "db", DIGEST, False),
            ("docker.io", "team/db", DIGEST, False),
        ]),
        ("old.test/db", [("new.test", "old/db", "latest", False)]),
        ("old.test:444/db", [("old.test:444", "db", "latest", False)]),
        ("old.test/secret:1", []),
        ("a.b.lan/db", [("a.b.lan", "db", "latest", True)]),
    ],
)  # fmt: skip
def test_requests_go_where_those_of_skopeo_go(config, name, expected):
    (config / "registries.conf").write_text(REGISTRIES)
    assert find_sources(f"docker://{name}") == expected
    (config / "registries.conf.d").mkdir()
    (config / "registries.conf.d/broken.conf").write_text("[")
    assert find_sources(f"docker://{name}") == []


def test_the_closest_scope_of_the_signature_policy_decides(config):
    scopes = {"docker.io/library": ACCEPT, "docker.io/library/db:1": [{"type": "signedBy"}], "*.lan": ACCEPT}
    (config / "policy.json").write_text(json.dumps({"default": REJECT, "transports": {"docker": scopes}}))
    accepted = [name for name in ("db", "db:1", "team/db", "a.lan/db") if is_accepted_unsigned(f"docker://{name}")]
    assert accepted == ["db", "a.lan/db"]


@pytest.mark.system
@pytest.mark.parametrize(
    ("offered", "wanted", "expected"),
    [
        ("amd64/v3 amd64", "amd64", "amd64"),
        ("amd64/v3 amd64/v1", "amd64", "amd64/v1"),
        ("amd64 amd64/v3", "amd64/v3", "amd64/v3"),
        ("arm/v6 arm/v8 arm/v7", "arm", "arm/v7"),
    ],
)
def test_a_lookup_and_a_pull_take_the_same_variant(registry, pull, offered, wanted, expected):
    digests = push_index(registry, *offered.split())
    pin = resolve_tag(f"docker://{registry.image}", wanted)
    assert pin.digest == digests[expected]
    assert pull(wanted)[1] == pin


@pytest.mark.system
def test_a_lookup_counts_as_a_pull_only_if_the_tag_has_moved(registry):
    def look_up():
        registry.pulls = 0
        return resolve_tag(f"docker://{registry.image}", "amd64").digest, registry.pulls

    first = push_index(registry, "arm64", "amd64")["amd64"]
    assert [look_up(), look_up()] == [(first, 2), (first, 0)]
    second = registry.push("2")
    assert [look_up(), look_up()] == [(second, 1), (second, 0)]
    registry.login = "Basic another"
    with pytest.raises(PreparationError, match="skopeo"):
        look_up()


@pytest.mark.system
def test_zstd_layers_of_a_docker_manifest_are_pulled_and_verified(registry, pull, config):
    content = layer("file")
    digest = push(registry, [content, content], is_zstd=True)["digest"]
    (config / "policy.json").write_text(json.dumps({"default": REJECT}))
    with pytest.raises(PreparationError, match="rejected by policy"):
        pull()
    (config / "policy.json").write_text(json.dumps({"default": ACCEPT}))
    registry.blob(registry.add(zstandard.compress(content), "")["digest"]).write_bytes(b"damaged")
    with pytest.raises(PreparationError, match="does not match"):
        pull()
    registry.add(zstandard.compress(content), "")
    directory, record = pull()
    assert [zstandard.decompress(file.read_bytes()) for file in read_layout(directory).layers] == [content, content]
    assert record.digest == digest


@pytest.mark.system
@pytest.mark.slow
def test_each_stage_gets_the_platform_that_it_names(project):
    platforms = {"linux/x86_64": "amd64", "linux/amd64/v3": "amd64/v3", "aarch64": "arm64/v8", "linux/armel": "arm/v6"}
    with moving_registry(project.home) as registry:
        push_index(registry, "amd64/v3", "amd64", "arm64/v8", "arm/v7", "arm/v6")
        stages = [f"FROM --platform={name} {registry.image}\nLABEL a=b\n" for name in platforms]
        copies = [f"COPY --from={number} /platform /{number}\n" for number in range(len(platforms))]
        project.write("app/Dockerfile", "".join([*stages, "FROM scratch\n", *copies]))
        project.config("containers: { c: { setup: [!Dockerfile app/Dockerfile] } }")
        project.out("_build", "--builder=buildah", "c")
    assert [(project.image("c") / str(number)).read_text() for number in range(4)] == [*platforms.values()]


@pytest.mark.system
@pytest.mark.slow
def test_a_base_with_zstd_layers_and_large_ids_is_imported_and_built_on(users_project):
    project = users_project
    with moving_registry(project.home) as registry:
        files = layer(("large", b"data", 0o640, 718_322_462), ("small", b"", 0o640, 999))
        push(registry, [busybox_layer(), files], is_zstd=True, Env=["PATH=/bin"], Healthcheck={"Test": ["CMD", "true"]})
        project.write("app/Dockerfile", f"FROM {registry.image}\nRUN cat /large > /copy\n")
        project.config(f"""\
            containers:
              pulled: {{ setup: [!Image "docker://{registry.image}"] }}
              built: {{ setup: [!Dockerfile app/Dockerfile] }}
        """)
        for name in ("pulled", "built"):
            result = project.run("_build", "--builder=buildah", name)
            assert result.returncode == 0, result.stderr.decode()
            assert result.stderr.count(b"they now belong to 65534") == 1
            large, small = ((project.image(name) / file).stat() for file in ("large", "small"))
            assert (large.st_uid - small.st_uid, large.st_gid - small.st_gid) == (65_534 - 999, 65_534 - 999)
            assert "/bin/true" in (project.image(name) / "config/image.yaml").read_text()
        assert (project.image("built") / "copy").read_text() == "data"
