"""The key file of `manor storage connect`, as people save it."""

import base64
import struct

import pytest

from manor.cli.data.storage_enable import read_key
from manor.config.errors import ManorError
from manor.host.ceph.config import is_aes_key, new_key

KEYRING = '[client.admin]\n\tkey = {other}\n[client.manor]\n\tcaps mon = "profile rbd"\n\tkey = {key}\n'


@pytest.mark.parametrize("text", ["{key}", " {key}\r\n", KEYRING, KEYRING.replace("\n", "\r\n")])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_it_finds_the_users_key(tmp_path, text, encoding):
    key = new_key()
    (tmp_path / "key").write_bytes(text.format(key=key, other=new_key()).encode(encoding))
    assert read_key(tmp_path / "key", "manor") == key


def test_it_takes_no_other_users_key(tmp_path):
    (tmp_path / "key").write_text(f"[client.manor]\n[client.admin]\nkey = {new_key()}\n")
    with pytest.raises(ManorError, match=r"key:1:1: no key of client\.manor"):
        read_key(tmp_path / "key", "manor")


def test_a_key_of_the_newer_type_is_recognised():
    aes256k = base64.b64encode(struct.pack("<HIIH", 2, 0, 0, 32) + bytes(32)).decode()
    assert (is_aes_key(new_key()), is_aes_key(aes256k)) == (True, False)
