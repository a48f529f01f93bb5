"""Image manifests: whatever is accepted is canonical, and stays inside the image when it is written."""

import posixpath
import re

from hypothesis import strategies as st

from manor.image_delivery.manifest import Manifest, parse
from manor.model.delivery_errors import ImageMalformed
from manor.model.path_names import unescape_path
from tests.fuzz.mutations import INDEX, SPLICES, splice

HASH = b"ab" * 32
NAMES = st.sampled_from([b"a", b"b", b"a.b", b"...", b"%20", b"%25", b"%FF", b"%0A", b".a", b".manor-attributes"])
ODD_NAMES = [
    b"",
    b".",
    b"..",
    b"/",
    b"../a",
    b"a/..",
    b"%2E%2E",
    b"%2F",
    b"%00",
    b"%ff",
    b"%",
    b"\r",
    b"\0",
    b"a/" * 2000,
]
ODD_WORDS = [b"d", b"l", b"f", b"00", b"-1", b"9" * 5000, b"4755", b"644", b"0:0", b"65536:0", b"01:1", HASH.upper()]
FORMS = st.sampled_from([b"d %b", b"d %b", b"l %b /etc", b"f %b 0 " + HASH, b"x %b 7 " + HASH])
CASES = st.tuples(
    st.lists(st.tuples(INDEX, NAMES, FORMS, st.sampled_from([b"", b"", b" 777 1:65535"])), min_size=1, max_size=8),
    st.lists(st.tuples(INDEX, st.sampled_from(ODD_WORDS)), max_size=4),
    SPLICES,
)


def check(case):
    entries, words, splices = case
    lines, parents = {}, [b""]
    for index, name, form, attributes in entries:
        if (path := parents[index % len(parents)] + name) not in lines:
            lines[path] = form % path + attributes
            parents += [path + b"/"] * form.startswith(b"d")
    text = manifest_of(lines)
    assert is_accepted(text) or b".manor-attributes" in lines
    is_accepted(splice(text, splices))
    for index, word in words:
        pieces = re.split(rb"([ \n])", text)
        pieces[2 * index % (len(pieces) + 1)] = word
        is_accepted(b"".join(pieces))
    for name in (b"child", *ODD_NAMES):
        for odd in (name, path + b"/" + name):  # the last entry may be a file or a symlink
            is_accepted(manifest_of(lines | {odd: entries[0][2] % odd}))


def manifest_of(lines):
    body = b"".join(lines[path] + b"\n" for path in sorted(lines, key=unescape_path))
    return b"manor-manifest %d\n" % (1 + (b":" in body)) + body


def is_accepted(text):
    try:
        manifest = parse(text)
    except ImageMalformed as error:
        assert re.fullmatch(r"manifest:\d+:\d+: .{,200}", str(error))
        return False
    assert Manifest(manifest.entries).text == text
    kinds = {b"/image": "d"}
    for entry in manifest.entries:
        path = posixpath.join(b"/image", entry.path)
        assert posixpath.normpath(path) == path and path not in kinds and b"\0" not in path + entry.target
        assert kinds[posixpath.dirname(path)] == "d"
        kinds[path] = entry.kind
        if entry.kind in "fx":
            assert re.fullmatch(r"[0-9a-f]{64}(\.x)?", entry.object) and 0 <= entry.size < 2**63
            assert entry.attributes is None or not entry.attributes.mode & 0o6000
    return True
