"""`manor backup enable`, with the nodes' responses given."""

import argparse
import shlex
from pathlib import Path
from types import SimpleNamespace

from manor.backup.config import BackupSettings
from manor.backup.protocol import Response
from manor.cli import backup_enable


def test_the_key_of_a_replaced_repository_is_saved_and_the_printed_command_switches_back(monkeypatch, tmp_path):
    record = SimpleNamespace(id="cluster", backups=BackupSettings())
    survey = SimpleNamespace(logins={"node1": "node1"}, configured=["node1"])
    for name, stand_in in {
        "SshNodes": lambda cluster: None,
        "survey_cluster": lambda *_: survey,
        "require_current_release": lambda survey: record,
        "install_restic": lambda *_: None,
        "call": lambda remote, request: Response(id=request.repository.location),
        "_store": lambda context, survey, config: setattr(record, "backups", BackupSettings(config=config)),
    }.items():
        monkeypatch.setattr(backup_enable, name, stand_in)
    cluster = SimpleNamespace(directory=tmp_path, file=None, remote=str)
    parser = argparse.ArgumentParser()
    backup_enable.enable_arguments(parser)
    warnings = []

    def enable(*words):
        options = parser.parse_args(words)
        backup_enable.enable(SimpleNamespace(options=options, cluster=cluster, display=None, warn=warnings.append))
        return record.backups.config.repository

    first = enable("/mnt/my backups")
    assert enable("/mnt/my backups") == first and warnings == []
    assert enable("/mnt/typo").key != first.key
    words = shlex.split(warnings[0].split("`")[1])[3:]
    assert Path(words[-1]).stat().st_mode & 0o777 == 0o600
    assert enable(*words) == first
