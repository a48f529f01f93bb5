"""The first monitor map, with scripts in place of the versions of Ceph."""

import os
import uuid

import pytest

from manor.host.ceph import daemons
from manor.host.ceph.config import Disk, Server, StorageConfig, new_key


@pytest.mark.parametrize(("usage", "is_passed"), [("[--create]", False), ("[--auth-allowed-ciphers LIST]", True)])
def test_aes_keys_are_allowed_where_ceph_has_that_option(tmp_path, monkeypatch, usage, is_passed):
    for program in ("monmaptool", "ceph-mon"):
        (tmp_path / program).write_text(f'#!/bin/sh\necho "$@" > "$0.arguments"; echo "{usage}"\n')
        (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(daemons, "DATA_DIRECTORY", tmp_path)
    monkeypatch.setattr(daemons.Daemons, "_mark_created", lambda *_: None)
    server = Server(address="127.0.0.1", id=str(uuid.UUID(int=1)), disk=Disk())
    daemons.Daemons(StorageConfig(node="a", fsid=server.id, servers={"a": server}, key=new_key()))._create_monitor()
    arguments = (tmp_path / "monmaptool.arguments").read_text().split()
    assert "--create" in arguments
    assert ("--auth-allowed-ciphers=aes,aes256k" in arguments) == is_passed
