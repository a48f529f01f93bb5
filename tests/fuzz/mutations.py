"""Strategies that produce almost valid text, bytes and CBOR."""

import cbor2
from hypothesis import strategies as st

INDEX = st.integers(0, 999)


def texts(*tokens):
    """Sequences of a grammar's tokens and arbitrary characters."""
    return st.lists(st.sampled_from([*tokens, None]).flatmap(_or_character), max_size=16).map("".join)


def _or_character(token):
    return st.characters(codec="utf-8") if token is None else st.just(token)


def pumped(text):
    """`A B*n C D*n`, which exposes deep recursion and quadratic time."""
    return st.builds(lambda a, b, c, d, n: a + b * n + c + d * n, *[text] * 4, st.sampled_from([2, 40, 2000]))


SPLICES = st.lists(st.tuples(INDEX, st.integers(0, 3), st.binary(max_size=3)), max_size=2)


def splice(data, splices):
    for index, removed, inserted in splices:
        at = index % (len(data) + 1)
        data = data[:at] + inserted + data[at + removed :]
    return data


def shared_references(depth):
    """A map whose key is 6 bytes longer, and takes twice as long to hash, with each level."""
    value = cbor2.CBORTag(28, ())
    for number in range(depth, 0, -1):
        value = cbor2.CBORTag(28, (value, cbor2.CBORTag(29, number)))
    return {value: 0}


_NUMBERS = [0, 1, 2, 3, 4, 5, 65_535, *(2**bits - less for bits in (31, 32, 60, 61, 62, 63, 64) for less in (0, 1))]
_TEXTS = ["", "Ping", "Pong", "Vote", "a\nb", "é" * 64, "x" * 255]
_OTHERS = [None, True, -1, 1.0, float("nan"), "", b"", [], {}, [[]] * 257, [[[[[[[]]]]]]], shared_references(26)]

# (which value, how to change it, which variant)
EDITS = st.lists(st.tuples(INDEX, st.sampled_from(["odd", "odd", "near", "swap", "other", "drop"]), INDEX), max_size=3)


def edit_cbor(payload, edits, ids):
    """Change values in a CBOR document. Most keep their type, so that they get past the decoder."""
    document = cbor2.loads(payload)
    places = list(_places(document))
    for index, how, variant in edits:
        parent, key, old = places[index % len(places)]
        if how == "drop" and isinstance(parent, dict):
            parent.pop(key, None)
            continue
        if how == "swap":
            options = [one for _, _, one in _places(cbor2.loads(payload)) if type(one) is type(old)]
        else:
            options = _OTHERS if how == "other" else _similar(old, how, ids)
        parent[key] = options[variant % len(options)]
    return cbor2.dumps(document)


def _similar(old, how, ids):
    match old:
        case bool():
            return [not old]
        case int():
            return [old + step for step in (1, -1, 2, 1000, 2**32)] if how == "near" else _NUMBERS
        case bytes():
            return ids if how == "near" else [bytes(len(old)), b"\xff" * len(old), b"", b"\xff" * 18]
        case str():
            return _TEXTS
        case list():
            return [[], old[1:], old[::-1], old * 2, old * 40]
    return [*ids, None, [ids[0], 1]]


def _places(parent):
    for key, value in parent.items() if isinstance(parent, dict) else enumerate(parent):
        yield parent, key, value
        if isinstance(value, dict | list):
            yield from _places(value)
