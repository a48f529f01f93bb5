"""The real restic and a bucket that refuses to write or to delete, in any words."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from manor.data.backup import on_node, repository_access, restore, take
from manor.data.backup.model import BackupFailed
from manor.data.backup.pending_swap import is_being_replaced
from manor.data.backup.protocol import CatchUp, CheckRepository, ListSnapshots
from manor.host.backup_settings import BackupConfig
from manor.host.volumes.disk.volume import Volume
from manor.model.backup_status import Continuity
from tests.data.backup.bucket import serving_bucket
from tests.data.backup.continuous.streamed import pin_volume, turn_on
from tests.data.backup.test_node import KEY, make_node
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow]
# Since 0.17, restic gives up at once after `AccessDenied`, and retries the others for 15 minutes.
FULL = [(403, "AccessDenied", "Cannot upload files, storage cap exceeded."), (507, "Unheard", "Ask your accountant.")]
PROTECTED = [(403, "AccessDenied", "Access Denied"), (409, "ObjectLockedByBucketPolicy", "The object is locked.")]


@pytest.fixture
def bucket():
    with serving_bucket() as bucket:
        yield bucket


@pytest.fixture
def node(bucket, tmp_path, monkeypatch):
    monkeypatch.setattr(repository_access, "_WITHIN_S", 3)
    node = make_node(tmp_path)
    node.config_file.write_bytes(msgspec.json.encode(BackupConfig(repository=bucket.repository, cluster="cluster")))
    node.restic().run(["init"])
    (node.target(KEY).path / "upload").write_text("saved")
    return node


def check(node):
    return on_node.perform(node, CheckRepository())


def test_nodes_that_check_at_once_get_no_warning_and_leave_no_lock(node, bucket):
    with ThreadPoolExecutor() as pool:
        responses = list(pool.map(check, [node] * 3))
    assert {(one.unwritable, one.forbids_deletion) for one in responses} == {(None, False)}
    assert bucket.locks() == []


def test_the_lock_of_a_running_upload_is_not_taken_for_one_that_cannot_be_deleted(node, bucket, monkeypatch):
    take_lock, repository = repository_access._take_lock, bucket.repository
    variables = repository.environment | {"RESTIC_REPOSITORY": repository.location, "RESTIC_PASSWORD": repository.key}
    uploads = []

    def take_lock_beside_an_upload(*arguments):
        words = ["restic", "--no-cache", "backup", "--quiet", "--stdin"]
        uploads.append(subprocess.Popen(words, stdin=subprocess.PIPE, env=variables))
        wait_until(bucket.locks, "the upload's lock")
        return take_lock(*arguments)

    monkeypatch.setattr(repository_access, "_take_lock", take_lock_beside_an_upload)
    response = check(node)
    uploads[0].communicate(b"data")
    assert (response.unwritable, response.forbids_deletion, uploads[0].returncode) == (None, False, 0)


@pytest.mark.parametrize("refusal", FULL, ids=lambda refusal: refusal[1])
def test_a_bucket_that_cannot_be_written_is_enabled_and_restored_from(node, bucket, refusal):
    take.back_up(node, KEY)
    (node.target(KEY).path / "upload").write_text("later")
    bucket.refusals["PUT"] = refusal
    response = check(node)
    assert response.id and refusal[2] in response.unwritable.text and not response.forbids_deletion

    bucket.requests.clear()
    [snapshot] = on_node.perform(node, ListSnapshots()).snapshots
    assert restore.measure(node, snapshot, KEY).needed
    restore.stage(node, snapshot, KEY, "transfer")
    Volume(node.target(KEY).path).activate("transfer")
    assert (node.target(KEY).path / "upload").read_text() == "saved"
    assert bucket.requests["PUT"] == bucket.requests["DELETE"] == 0


@pytest.mark.parametrize("refusal", PROTECTED, ids=lambda refusal: refusal[1])
def test_a_bucket_that_forbids_deletion_is_noticed_until_it_allows_it(node, bucket, refusal):
    bucket.refusals["DELETE"] = refusal
    response = check(node)
    assert (response.unwritable, response.forbids_deletion) == (None, True)
    bucket.refusals.clear()
    assert not check(node).forbids_deletion


def test_a_bucket_that_cannot_be_read_is_refused(node, bucket):
    bucket.refusals = dict.fromkeys(("GET", "HEAD"), PROTECTED[0])
    with pytest.raises(BackupFailed):
        check(node)


def test_the_upload_before_a_restore_gives_up_on_a_full_bucket(node, bucket, monkeypatch):
    monkeypatch.setattr(on_node, "CATCH_UP_WITHIN_S", 3)
    pin_volume(node)
    turn_on(node)
    node.update_status(KEY, continuity=Continuity(every_s=300))
    bucket.refusals["PUT"] = FULL[1]
    with pytest.raises(BackupFailed, match="the upload has failed: it has not ended in 3 s"):
        on_node.perform(node, CatchUp(project="shop"))
    wait_until(lambda: not is_being_replaced(node, KEY), "the volume's lock")
