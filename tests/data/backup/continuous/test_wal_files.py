"""What a data directory's files say about its server."""

import pytest

from manor.data.backup.continuous.wal_files import is_standby


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("standby.signal", "", True),
        ("recovery.signal", "", False),
        ("recovery.conf", "standby_mode = 'on'\n", True),
        ("recovery.conf", "primary_conninfo = ''\n standby_mode true\n", True),
        ("recovery.conf", "standby_mode = off\n", False),
        ("recovery.conf", "#standby_mode = on\nrestore_command = 'exit 1'\n", False),
    ],
)
def test_a_recovery_that_ends_is_no_standby(tmp_path, name, content, expected):
    (tmp_path / name).write_text(content)
    assert is_standby(tmp_path, ".") == expected
