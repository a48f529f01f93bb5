"""Sparse files read, hash and copy like any other."""

import hashlib
import os
import random

import pytest

from manor.host.kernel import holes


@pytest.mark.parametrize("seed", range(8))
def test_scattered_writes_equal_those_to_memory(tmp_path, seed, monkeypatch):
    chance, expected = random.Random(seed), bytearray((16 << 20) + seed)
    with open(tmp_path / "file", "w+b", buffering=0) as file:
        holes.write_range(file.fileno(), len(expected) - 1, b"\0")
        for _ in range(12):
            content = b"".join(chance.choice([bytes, chance.randbytes])(chance.randrange(150_000)) for _ in range(3))
            offset = chance.randrange(2 << 20)
            holes.write_range(file.fileno(), offset, content)
            expected[offset : offset + len(content)] = content
        for offset in (0, 8 << 20, len(expected) - 5, len(expected) + 5):
            assert holes.read_range(file.fileno(), offset, 1 << 20) == expected[offset : offset + (1 << 20)]
    holes.copy_content(tmp_path / "file", tmp_path / "copy")

    read, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda *words: read.append(words[1]) or pread(*words))
    with open(tmp_path / "copy", "rb") as copy:
        assert holes.sha256_of(copy.fileno()) == hashlib.sha256(expected).hexdigest()
    assert 0 < sum(read) < 3 << 20
    assert (tmp_path / "copy").read_bytes() == expected
