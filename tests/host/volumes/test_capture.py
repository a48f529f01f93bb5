"""The output of a command that has failed is no backup, whatever its exit status."""

import bz2
import gzip
import lzma
import subprocess

import pytest

from manor.host.databases.dump_check import DumpCheck, IncompleteDump
from manor.host.volumes.capture import CaptureFailed, capture, dump_arguments

POSTGRES = b"--\n-- PostgreSQL database dump\n--\n" + b"row\n" * 1500 + b"-- PostgreSQL database dump complete\n--\n"
MARIADB = b"-- MariaDB dump 10.19\n" + b"row\n" * 1500 + b"-- Dump completed on 2026-12-24\n"
PACKERS = [gzip.compress, bz2.compress, lzma.compress]


def is_accepted(content, block_bytes=7):
    check = DumpCheck()
    try:
        for start in range(0, len(content), block_bytes):
            check.write(content[start : start + block_bytes])
        check.finish()
    except IncompleteDump:
        return False
    return True


@pytest.mark.parametrize("pack", [bytes, *PACKERS])
def test_a_known_format_must_be_whole_and_any_other_must_not_be_empty(tmp_path, pack):
    (tmp_path / "rows").write_bytes(POSTGRES)
    archive = subprocess.check_output(["tar", "-C", tmp_path, "-cf", "-", "rows"])
    for whole in (POSTGRES, MARIADB, archive):
        assert is_accepted(pack(whole))
        assert is_accepted(pack(whole) + b"all done\n")
        assert not is_accepted(pack(whole[:5120]))
        assert not is_accepted(pack(whole) + pack(whole[:5120]))
    assert is_accepted(pack(b"x"))
    assert not is_accepted(pack(b""))
    assert not is_accepted(pack(bytes.fromhex("28b52ffd240001000099e9d851")))  # zstd of nothing


@pytest.mark.parametrize("pack", PACKERS)
def test_compressed_data_must_be_whole(pack):
    packed = pack(POSTGRES.replace(b"row", b"x" * 2000))
    assert is_accepted(packed + packed, block_bytes=1 << 20)
    assert not is_accepted(packed[:-1])
    assert not is_accepted(packed[:40] + b"damage" + packed[46:])


def run(*command):
    return b"".join(capture(dump_arguments("shop/db.0", command)[1:]))


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_a_compressor_does_not_hide_the_failure_of_an_unknown_program(shell):
    with pytest.raises(CaptureFailed, match="status 3: no login"):
        run(shell, "-c", "(echo half; echo no login >&2; exit 3) | gzip")
    with pytest.raises(CaptureFailed, match="the dump is empty: no login"):
        run("sh", "-c", "echo no login >&2 | gzip")


@pytest.mark.parametrize("shell", [["sh"], ["bash"], ["bash", "--norc"]])
def test_a_working_script_is_not_changed(shell):
    assert gzip.decompress(run(*shell, "-ec", 'echo "$0 $1" | gzip', "it's", "$HOME")) == b"it's $HOME\n"
    assert run(*shell, "-c", "yes | head -1") == b"y\n"
