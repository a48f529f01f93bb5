"""The backups that nodes store."""

import pytest

from manor.host.volumes.disk.volume import Volume
from manor.model.schedule import BackupJob
from manor.verwalter.render.protocol import RenderRequest
from manor.verwalter.render.renderer import _write_backup


@pytest.mark.parametrize(
    ("table", "statements", "is_refused"),
    [("page", "", True), ("page", "CREATE TABLE t ();", False), ("", "", False)],
    ids=["wrong database", "right database", "no table yet"],
)
def test_a_dump_without_the_volumes_tables_is_no_backup(tmp_path, monkeypatch, capfd, table, statements, is_refused):
    for name, content in {"global/pg_control": "x", "base/16384/16385": table}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(content)
    dump = f"--\n-- PostgreSQL database dump\n{statements}\n-- PostgreSQL database dump complete"
    monkeypatch.setattr("manor.verwalter.volume_files.find_volume", lambda _master, _key: Volume(tmp_path))
    monkeypatch.setattr("manor.host.volumes.capture.local_dump_command", lambda _master, _instance, command: command)
    job = BackupJob(volume="data", file="1.dump", keep=1, command=["printf", "%s", dump], instance="db.0")

    result = _write_backup(RenderRequest(kind="backup", sandbox="shop"), job, 1)

    assert capfd.readouterr().out == dump
    assert (result.status != 0, "the dump has no tables" in (result.error or "")) == (is_refused, is_refused)
