"""The backups of a mounted path restore into the volume that the path has now."""

import pytest

from manor.config.errors import ManorError
from manor.model.project_section import MountRecord
from manor.model.volumes.path_volumes import volume_for, volume_names
from tests.data.backup.test_restore_plan import HOUR, facts, pin, steps, taken

PATH = "app/user_files"
NAMES = volume_names(PATH)


def record(volume, path=PATH, **more):
    return MountRecord(path=path, kind="data", volume=volume, **more)


@pytest.mark.parametrize("project", ["shop", "staging"])
@pytest.mark.parametrize("old", NAMES)
@pytest.mark.parametrize("new", NAMES)
def test_a_backup_under_either_name_goes_into_the_mounted_volume(old, new, project):
    key = f"{project}/{new}"
    created = pin("b", 40, "second")
    snapshots = [taken(2, volume=f"shop/{old}", cluster="lost"), taken(41, created, volume=key, since=40 * HOUR)]
    cluster = facts(snapshots, {key: created}, mounts=[record(new)])
    for name in ("shop", f"shop/{old}", f"shop/{new}"):
        assert steps(cluster, name, into=project) == {key: ("a2", "b")}


def test_a_deployment_by_an_older_client_has_no_records():
    old, new = (f"shop/{name}" for name in volume_names("app/data"))
    cluster = facts([taken(2, volume=old, cluster="lost")], {})
    assert steps(cluster) == {old: ("a2", "a")}
    cluster.inventory.unwritten[new] = {"b"}
    assert steps(cluster) == {new: ("a2", "b")}


def test_two_volumes_that_existed_side_by_side_are_not_mixed():
    mounted, other = (f"shop/{name}" for name in NAMES)
    cluster = facts([taken(2, volume=mounted), taken(3, volume=other)], {mounted: pin()}, mounts=[record(NAMES[0])])
    assert steps(cluster) == {mounted: ("a2", "a"), other: ("a3", "a")}
    assert steps(cluster, other) == {mounted: ("a3", "a")}


WHOLE = record(volume_for("app"), "app", parts={PATH: "data"})


@pytest.mark.parametrize(
    ("backed_up", "deployed", "problem"),
    [
        (WHOLE, record(NAMES[0]), "keeps app/user_files in another volume"),
        (record(NAMES[0]), WHOLE, "keeps app/user_files in another volume"),
        (record(NAMES[1], is_file=True), record(NAMES[0]), "is a file in the backup"),
    ],
)
def test_a_restore_that_no_service_would_see_is_refused(backed_up, deployed, problem):
    snapshot = taken(2, volume=f"shop/{backed_up.volume}", mount=backed_up)
    with pytest.raises(ManorError, match=problem):
        steps(facts([snapshot], {f"shop/{deployed.volume}": pin()}, mounts=[deployed]))
