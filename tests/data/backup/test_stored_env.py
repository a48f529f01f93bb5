"""The off-site backups of what `manor env` stores."""

from manor.data.backup import stored_env
from manor.data.backup.model import BackupFailed
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.env_file import FILE_NAME
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.test_node import configure, make_node
from tests.waiting import wait_until


def test_a_failed_upload_is_a_problem_until_one_succeeds(tmp_path, monkeypatch):
    node = make_node(tmp_path)
    configure(node, "old")
    node.publish_due_times({})
    node.schedule_file.with_name(FILE_NAME).touch()
    uploads = stored_env.EnvUploads()

    def fail(_node):
        raise BackupFailed("missing", "no such repository")

    def problem():
        uploads.start_if_changed(node)
        return describe_backup_errors(read_backup_status(node.status_file), 0)

    monkeypatch.setattr(stored_env, "_RETRY_S", 0)
    monkeypatch.setattr(stored_env, "back_up_envs", fail)
    expected = "the backup of the stored variables failed: the repository does not exist"
    wait_until(lambda: problem() == expected, "the problem")
    monkeypatch.setattr(stored_env, "back_up_envs", lambda _node: None)
    wait_until(lambda: problem() is None, "its end")
    assert read_backup_status(node.status_file).env_failure is None
