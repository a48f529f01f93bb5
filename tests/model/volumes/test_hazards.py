"""Which changes of release take data away from a service."""

import pytest
from msgspec import to_builtins

from manor.deploy.deployment.assemble.from_images import find_volume_mounts
from manor.host.lithos_files.container import DataVolume, ImagePath, Persistent, Tmpfs
from manor.image_delivery.releases import Releases, encode_release, without_mounts
from manor.model.delivery_errors import NameTaken
from manor.model.release import ReleaseSpec
from manor.model.volumes.hazards import find_hazards


def release(**services):
    """Return metadata for mounts written as `VOLUME[/SUBPATH]:PATH[:ro][:ship]`, separated by spaces."""
    daemons = {}
    for service, mounts in services.items():
        daemon = daemons[service] = {"image": service}
        for mount in mounts.split():
            source, path, *flags = mount.split(":")
            name, _, subpath = source.partition("/")
            volume = DataVolume(name=name, subpath=subpath or None, read_only="ro" in flags)
            daemon.setdefault("shipped_volumes" if "ship" in flags else "named_volumes", []).append(name)
            daemon.setdefault("volume_mounts", {}).update(to_builtins(find_volume_mounts({path: volume})))
    return {"daemons": daemons}


def hazards_between(current, wanted, existing, **options):
    before, after = (ReleaseSpec.read(document).service_mounts for document in (current, wanted))
    return find_hazards("shop", before, after, existing, **options)


def found(current, wanted, **options):
    """Return the hazards in short, where `a` and `b` have data."""
    hazards = hazards_between(current, wanted, {"a", "b", "db.network"}, **options)
    return [f"{hazard.service} {hazard.volume} {hazard.kind}" for hazard in hazards]


BY_NAME = {
    "renamed volume": (release(db="a:/d"), release(db="new:/d"), ["db a empty"]),
    "renamed with its path": (release(db="a:/d"), release(db="new:/e"), ["db a empty"]),
    "two renamed": (release(db="a:/d b:/e"), release(db="y:/d x:/e"), ["db a empty", "db b empty"]),
    "renamed directory": (release(web="a:/d:ship"), release(web="new:/d:ship"), ["web a empty"]),
    "renamed service with a VOLUME": (release(db="a:/d"), release(pg="new:/d"), ["db a empty"]),
    "outdated volume": (release(db="a:/d"), release(db="b:/d"), ["db a different"]),
    "services swap": (release(x="a:/d", y="b:/d"), release(x="b:/d", y="a:/d"), ["x a different", "y b different"]),
    "written directory becomes files": (release(web="a:/d:ship"), release(web=""), ["web a unmounted"]),
    "removed service": (release(db="a:/d", web=""), release(web=""), ["db a unmounted"]),
    "only a sidecar keeps it": (release(db="a:/d", s="a:/d"), release(db="", s="a:/d"), ["db a unmounted"]),
    "first deployment": ({}, release(db="new:/d"), []),
    "new service and volume": (release(db="a:/d"), release(db="a:/d", cache="new:/d"), []),
    "second volume": (release(db="a:/d"), release(db="a:/d new:/e"), []),
    "renamed services": (release(p="a:/d", q="b:/d"), release(x="b:/d", y="a:/d"), []),
    "removed sidecar": (release(db="a:/d", s="a:/d"), release(db="a:/d"), []),
    "unwritten directory": (release(web="old:/d:ship"), release(web="new:/d:ship"), []),
    "network anchor": (release(db="db.network:/.manor-network:ro"), release(db=""), []),
}
BY_PATH = {
    "mount points swap": (release(db="a:/d b:/e"), release(db="b:/d a:/e"), ["db a different", "db b different"]),
    "mount point": (release(db="a:/d"), release(db="a:/e"), ["db a moved"]),
    "one level up": (release(db="a:/pg/data"), release(db="a:/pg"), ["db a different"]),
    "subpath": (release(db="a/16:/d"), release(db="a/17:/d"), ["db a different"]),
    "dropped subpath": (release(db="a/x:/d a/y:/e"), release(db="a/x:/d"), ["db a unmounted"]),
    "covered directory": (release(db="a:/d"), release(db="a:/d new:/d/uploads"), ["db a empty"]),
    "same files": (release(db="a/data:/pg/data/"), release(db="a:/pg"), []),
    "reader leaves": (release(db="a:/d", web="a:/d:ro"), release(db="a:/d", web=""), []),
}


@pytest.mark.parametrize("case", BY_NAME | BY_PATH)
def test_a_service_keeps_its_data_at_the_same_path(case):
    current, wanted, expected = (BY_NAME | BY_PATH)[case]
    assert found(current, wanted) == expected


@pytest.mark.parametrize("case", BY_NAME)
def test_older_releases_are_compared_by_names(case):
    current, wanted, expected = BY_NAME[case]
    assert found(without_mounts(current), wanted) == expected
    assert found(current, without_mounts(wanted)) == expected


@pytest.mark.parametrize(
    ("path", "other", "expected"),
    [
        ("/d/uploads", Tmpfs(), ["web a unmounted"]),
        ("/d/uploads", DataVolume(), ["web a unmounted"]),
        ("/d/themes", ImagePath(path="/themes"), ["web a unmounted"]),
        ("/d/config.php", ImagePath(path="/config"), []),
        ("/dd", Tmpfs(), []),
    ],
)
def test_another_kind_of_mount_may_hide_a_directory(path, other, expected):
    covered = release(web="a:/d")
    covered["daemons"]["web"]["volume_mounts"] = to_builtins(
        find_volume_mounts({"/d": DataVolume(name="a"), path: other})
    )
    assert found(release(web="a:/d"), covered) == expected
    assert found(covered, covered) == []


def test_a_volume_on_each_node_is_not_the_one_with_the_data():
    everywhere = {"role": {"daemons": {"web": {"instances": {"per-node": "1"}}}}}
    single = release(web="a:/d")
    assert found(single, single | everywhere) == found(single | everywhere, single) == ["web a different"]
    assert found(single | everywhere, single | everywhere) == []
    pinned = release(web="a:/d", worker="a:/d")
    assert found(pinned, pinned | everywhere) == []


def test_an_orphan_does_not_hide_a_rename():
    assert found(release(db="a:/d"), release(db="a:/d", pg="new:/d"), orphans=["db"]) == ["db a empty"]
    assert found(release(db="a:/d"), release(db="a:/d", mq="new:/e"), orphans=["db"]) == []


def test_a_rollback_expects_its_volumes_to_exist():
    assert found(release(web=""), release(web="site:/d:ship", db="gone:/d"), is_rollback=True) == ["db gone deleted"]
    assert found(release(web=""), release(web="", db="a:/d"), is_rollback=True) == []


def test_the_message_says_how_to_keep_the_data():
    [hazard] = hazards_between(release(db="a:/d"), release(db="new:/d"), {"a"})
    assert hazard.message == (
        "`db` would start on the empty volume `new` at /d instead of the volume `a`, which has its current data; "
        "to keep the data, mount `a:/d`, and list `a` in the top-level `volumes`"
    )


def test_recording_mount_points_does_not_change_a_stored_release(tmp_path):
    releases = Releases(tmp_path)
    releases.put("shop", "v1", b"daemons: {db: {image: db, named_volumes: [a]}}")
    assert releases.holds("shop", "v1", encode_release(release(db="a:/d")))
    with pytest.raises(NameTaken):
        releases.holds("shop", "v1", encode_release(release(db="b:/d")))


def test_the_remedy_for_an_unmounted_volume_works_for_an_anonymous_one_too():
    (hazard,) = hazards_between(release(job="a:/d"), release(job=""), {"a"})
    assert "mount `a:/d`" in hazard.remedy


def mounting(volumes, service="db", databases=()):
    mounts = to_builtins(find_volume_mounts(volumes))
    named = [volume.name for volume in volumes.values() if isinstance(volume, DataVolume) and volume.name]
    mounts = {path: {**mount, "databases": databases} for path, mount in mounts.items()}
    return {"daemons": {service: {"named_volumes": named, "volume_mounts": mounts}}}


OLD_DIRECTORY = {"/d": Persistent(path="/srv/old")}


@pytest.mark.parametrize(
    ("volumes", "expected"),
    [
        (OLD_DIRECTORY, []),
        ({"/d": Persistent(path="/srv/new")}, ["db / different"]),
        ({"/d": DataVolume(name="new")}, ["db / empty"]),
        ({"/d": DataVolume(name="a", subpath="x")}, ["db / different"]),
        ({"/d": DataVolume()}, ["db / unmounted"]),
        ({"/d": Tmpfs()}, ["db / unmounted"]),
        ({"/e": Persistent(path="/srv/old")}, ["db / unmounted"]),
        ({}, ["db / unmounted"]),
        (OLD_DIRECTORY | {"/d/base": Tmpfs()}, ["db / unmounted"]),
        (OLD_DIRECTORY | {"/logs": Persistent(path="/srv/logs")}, []),
    ],
)
def test_a_host_directory_is_data_like_a_volume(volumes, expected):
    assert found(mounting(OLD_DIRECTORY), mounting(volumes)) == expected


def test_a_database_must_stay_in_its_part_of_a_host_directory():
    before = mounting(OLD_DIRECTORY, databases=["/d/15"])
    [hazard] = hazards_between(before, mounting(OLD_DIRECTORY, databases=["/d/16"]), ())
    assert "from /d/16 instead of the node's directory /srv/old/15" in hazard.consequence
    assert found(before, mounting(OLD_DIRECTORY, "pg", ["/d/15"])) == []
    assert found(before, mounting({}, "web")) == ["db / unmounted"]


def test_a_host_directory_that_an_older_release_does_not_list_is_no_change():
    listed = mounting({"/v": DataVolume(name="a"), "/v/in": Persistent(path="/srv/in"), **OLD_DIRECTORY})
    older = release(db="a:/v")
    older["daemons"]["db"]["volume_mounts"]["/v"]["covered"] = ["/v/in"]
    assert found(older, listed) == found(listed, older, is_rollback=True) == []


def test_the_remedy_for_a_renamed_directory_keeps_its_files_coming():
    (hazard,) = hazards_between(release(web="a:/d:ship"), release(web="new:/d:ship"), {"a"})
    assert "a symlink under its old name" in hazard.remedy and "`manor cp web:/d/. PATH`, `chown` it" in hazard.remedy
    (hazard,) = hazards_between(release(web="a:/d:ship"), release(web="new:/d"), {"a"})
    assert "checkout" not in hazard.remedy
