"""StatsD datagrams: the published series are valid, unique, finite and bounded, and a bad line changes none."""

import math

from hypothesis import strategies as st

from manor.cantal.integrations.statsd import Statsd, StatsdConfig
from tests.fuzz.mutations import SPLICES, pumped, splice, texts

SERIES_MAX = 60
DATAGRAM_BYTES_MAX = 65_507
NUMBERS = st.sampled_from(["1", "0", "-1", "+2.5", "1e308", "-1e308", "1:2", "1:x", "nan", "", "1:" * 9000 + "1"])
TAGS = ["a:b", "le:1", "le:2", "job:x", "exported_job:y", "__name__:z", ":v", "1:v", "é:é", "a", "a:\x85"]
MANY_TAGS = ",".join(f"t{number}:v" for number in range(3000))
LINES = st.builds(
    "{}:{}|{}{}{}".format,
    st.sampled_from(["a", "a.sum", "a_count", "a_bucket", "1", "é"]),
    NUMBERS,
    st.sampled_from(["c", "g", "ms", "h", "d", "s"]),
    st.sampled_from(["", "", "|@0.1", "|@1e-308", "|@1e-320", "|@0", "|@nan", "|T1", "|c:id"]),
    st.lists(st.sampled_from([*TAGS, MANY_TAGS]), max_size=2).map(lambda tags: "|#" + ",".join(tags)),
)
NOISE = texts(*"a1:|#@,c\n", "a:1|c", "_e{", "|a:")
CASES = st.tuples(st.lists(LINES, min_size=1, max_size=10), NOISE | pumped(NOISE), SPLICES)


def check(case):
    lines, noise, splices = case
    statsd, before = Statsd("job", StatsdConfig(max_series=SERIES_MAX)), {}
    for datagram in (*map(str.encode, [*lines, noise]), splice(lines[0].encode(), splices)):
        bad_lines = statsd.bad_lines
        statsd.datagram_received(datagram[:DATAGRAM_BYTES_MAX], None)
        after = published(statsd)
        if statsd.bad_lines > bad_lines and datagram.decode(errors="replace").isprintable():
            assert after == before
        before = after


def published(statsd):
    samples = []
    statsd.inbox.put = lambda labels, values, _: samples.extend(zip(labels, values, strict=True))
    statsd.publish(0.0)
    assert len(dict(samples)) == len(samples) <= SERIES_MAX
    assert all(math.isfinite(value) for _, value in samples)
    names = {value if name == "__name__" else name for labels, _ in samples for name, value in labels}
    assert all(name.isascii() and name.isidentifier() for name in names)
    assert all(("job", "job") in labels for labels, _ in samples)
    return dict(samples)
