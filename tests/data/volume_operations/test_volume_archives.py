"""No archive that was cut off passes both the check and tar."""

import gzip
import os
import subprocess

import pytest

from manor.config.errors import ManorError
from manor.data.volume_operations.archives import check_archive


def pack(directory, *options):
    return subprocess.check_output(["tar", "--blocking-factor=1", *options, "-C", directory, "-cf", "-", "."])


def is_accepted(file):
    try:
        check_archive(file)
    except ManorError:
        return False
    return subprocess.run(["tar", "-xOf", file], capture_output=True).returncode == 0


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
@pytest.mark.parametrize("form", ["gnu", "pax"])
def test_every_cut_before_the_end_marker_is_refused(tmp_path, form, compress):
    (source := tmp_path / "source").mkdir()
    for name, content in {"text": b"x" * 700, "zeros": bytes(2048), "long" * 40: b""}.items():
        (source / name).write_bytes(content)
    whole = pack(source, f"--format={form}")
    accepted = []
    for length in range(0, len(whole) + 1, 256):
        (file := tmp_path / "archive").write_bytes(compress(whole[:length]))
        if is_accepted(file):
            accepted.append(len(whole) - length)
    assert accepted == [512, 256, 0]


@pytest.mark.parametrize(("options", "mebibytes"), [([], 3), (["--sparse", "--format=pax"], 0)])
def test_its_size_is_what_it_takes_unpacked(tmp_path, options, mebibytes):
    (tmp_path / "hole").touch()
    os.truncate(tmp_path / "hole", 3 << 20)
    (file := tmp_path / "archive").write_bytes(gzip.compress(pack(tmp_path, *options)))
    assert check_archive(file).size >> 20 == mebibytes
