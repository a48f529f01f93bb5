"""Rotation and expiry of access logs."""

import time

from manor.lithos.process_config import OutputReader
from manor.verwalter.ingress.access_log import KEEP_S, AccessLog


def test_logs_are_bounded_and_a_follower_misses_nothing(tmp_path):
    log, reader, followed = AccessLog(tmp_path, part_bytes=20), OutputReader(tmp_path / "shop/web.log"), []
    lines = [f"request {number:02}" for number in range(21)]
    for line in lines:
        log.write({b"shop/web": [line.encode()], b"../web": [b"stray"]})
        followed += [line.text for line in reader.read()]
    assert followed == lines and not (tmp_path.parent / "web.log").exists()
    assert sorted(text for path in tmp_path.glob("*/*.log*") for text in path.read_text().splitlines()) == lines[-7:]
    log.expire(time.time())
    assert len(list(tmp_path.glob("*/*"))) == 8
    log.expire(time.time() + KEEP_S + 60)
    assert not list(tmp_path.glob("*/*"))
