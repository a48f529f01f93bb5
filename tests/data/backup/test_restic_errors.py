"""The cause of restic's failures does not depend on banners, warnings or the user's names."""

import json

import pytest

from manor.data.backup.model import BackupFailed, failure_of
from manor.data.backup.restic import RepositoryDamaged, Restic, classify
from manor.host.backup_settings import Repository
from manor.model.backup_status import NodeBackups, VolumeBackupStatus
from manor.verwalter.health.backup_errors import describe_backup_errors

BANNER = "subprocess ssh: ** WARNING: no post-quantum key exchange\nsubprocess ssh: Over quota? Access denied!\n"
NO_SESSION = "\nFatal: unable to open repository at sftp:a@b:/c: unable to start the sftp session, error: EOF"
QUESTION = "\nIs there a repository at the following location?\n"


@pytest.mark.parametrize(
    ("line", "rest", "cause"),
    [
        ("Fatal: unable to open config file: Lstat: file does not exist", f"{QUESTION}sftp:quota@b:c", "missing"),
        ("Fatal: Stat: The specified key does not exist.", f"{QUESTION}s3:https://b.test/signatures", "missing"),
        ("subprocess ssh: quota@b: Permission denied (publickey).", NO_SESSION, "credentials"),
        ("subprocess ssh: Host key verification failed.", NO_SESSION, "credentials"),
        ("subprocess ssh: ssh: connect to host quota port 22: No route to host", NO_SESSION, "unreachable"),
        ('Fatal: Get "https://quota.test/b": dial tcp: lookup quota.test: no such host', "", "unreachable"),
        ("Save(<data/64e2>) returned error: ssh command exited: exit status 255", "", "unreachable"),
        ("Fatal: write /srv/wrong password/data: disk quota exceeded", "", "full"),
        ("error: open timeout: input/output error", "", "other"),
    ],
)
def test_the_error_line_decides_and_is_shown(line, rest, cause):
    failure = classify(BANNER + line + rest)
    assert failure.cause == cause
    assert line.removeprefix("subprocess ssh: ") in str(failure)
    assert "WARNING" not in str(failure)


def test_an_exit_status_decides_before_any_text():
    causes = [classify("retrying: timeout\nFatal: reworded", status).cause for status in (1, 10, 11, 12)]
    assert causes == ["unreachable", "missing", "locked", "wrong_key"]


@pytest.mark.parametrize(
    "warning",
    [
        "unable to open cache: mkdir /var/cache/restic: permission denied",
        json.dumps({"message_type": "error", "error": {"Op": "open"}, "during": "archival", "item": "quota.pdf"}),
    ],
)
def test_a_warning_is_no_cause(warning):
    assert str(classify(f"{warning}\nFatal: input/output error")) == "restic: Fatal: input/output error"


def test_the_fatal_error_decides_before_one_that_was_retried():
    retried = "Stat(<config/0000>) returned error, retrying after 552ms: connection reset by peer\n"
    assert classify(f"{retried}Fatal: Stat: The specified key does not exist.{QUESTION}").cause == "missing"


def test_an_error_in_json_is_shown_as_text():
    message = f"Fatal: repository does not exist{QUESTION}/srv"
    errors = json.dumps({"message_type": "exit_error", "code": 10, "message": message})
    assert str(classify(errors, 10)).endswith("(restic: Fatal: repository does not exist)")


def test_a_long_path_does_not_hide_the_reason():
    assert str(classify(f"Fatal: mkdir {'/long' * 200}: read-only file system")).endswith("read-only file system")


@pytest.mark.system
@pytest.mark.parametrize("name", ["quota", "storage/full", "e-signature", "timeout", "verification failed"])
def test_a_repository_of_any_name_can_be_missing(tmp_path, name):
    with pytest.raises(BackupFailed) as raised:
        Restic(Repository(location=str(tmp_path / name), key="key"), tmp_path).repository_id()
    assert raised.value.cause == "missing"


def test_the_status_names_a_loss_in_the_repository():
    status = VolumeBackupStatus(since=0, retention_failure=failure_of(RepositoryDamaged("pack 1: does not exist")))
    problem = describe_backup_errors(NodeBackups(volumes={"shop/data": status}, due={"shop/data": None}), 0)
    assert problem == "old backups of shop/data cannot be deleted: the repository has lost a part of what was stored"
