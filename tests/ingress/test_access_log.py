"""Rotation and expiry of access logs."""

import time

from manor.ingress.access_log import KEEP_S, AccessLog
from manor.ingress.metrics import _group_lines, _split_lines
from manor.lithos.process_config import OutputReader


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


def parse_lines(block):
    heads, texts, rest = _split_lines(block)
    return *_group_lines(heads, texts), rest


def test_lines_are_counted_and_grouped_by_service_in_order():
    lines = b"a/web 200 0.1\tone\nb/web 200 0.1\ttwo\na/web 404 0.1\tthree\na/web 200 0.1\tfour\n"
    counts = {b"a/web 200 0.1": 2, b"b/web 200 0.1": 1, b"a/web 404 0.1": 1}
    texts = {b"a/web": [b"one", b"three", b"four"], b"b/web": [b"two"]}
    assert parse_lines(lines + b"a/web 200 0.1\tfi") == (counts, texts, b"a/web 200 0.1\tfi")
    assert parse_lines(b"old/web 200 0.1\n" + lines) == (counts | {b"old/web 200 0.1": 1}, texts, b"")
    assert parse_lines(b"a/w") == ({}, {}, b"a/w")


def test_server_errors_outlast_the_rotation_with_their_times(tmp_path):
    log = AccessLog(tmp_path, part_bytes=2000)
    failed = b'192.0.2.1 shop.test "GET /pay HTTP/1.1" 502 0 "-"'
    log.write({b"shop/web": [b'192.0.2.1 shop.test "GET /old HTTP/1.1" 200 500 "-"', *[failed] * 35]})
    before = OutputReader(tmp_path / "shop/web.log").read()
    for _ in range(10):
        log.write({b"shop/web": [b"x" * 2000]})
    assert OutputReader(tmp_path / "shop/web.log").read() == before[1:31]
