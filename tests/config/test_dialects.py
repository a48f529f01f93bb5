"""Per-tool differences of the YAML dialect, merge keys and `!*Unpack`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

from manor.config.dialect import CANTAL, LITHOS, VAGGA, VERWALTER, Dialect
from manor.config.loader import ConfigError, Problem, load
from manor.config.units import Duration, Mode

ALL = [LITHOS, VAGGA, CANTAL, VERWALTER]


class Box(msgspec.Struct, frozen=True, kw_only=True):
    mode: Mode = 0
    wait: Duration = 0.0
    work_dir: str = ""
    free: dict[str, str] = {}
    items: tuple[str, ...] = ()
    inner: Box | None = None
    anything: Any = None


def read(text: str, dialect: Dialect) -> Box:
    return load(text.encode(), "f.yaml", Box, dialect).value


def said(text: str, dialect: Dialect) -> str:
    with pytest.raises(ConfigError) as caught:
        load(text.encode(), "f.yaml", Box, dialect)
    return str(caught.value)


def warned(text: str, dialect: Dialect) -> tuple[Box, list[str]]:
    warnings: list[Problem] = []
    value = load(text.encode(), "f.yaml", Box, dialect, warn=warnings.append).value
    return value, list(map(str, warnings))


def test_a_key_given_twice_is_an_error() -> None:
    text = "work-dir: a\nwork-dir: b\n"
    expected = "f.yaml:2:1: {}the key `work-dir` is given twice, first in line 1; "
    assert said(text, LITHOS) == expected.format("Validation Error: ") + "keep one of them"
    assert said(text, VAGGA) == said(text, CANTAL) == said(text, VERWALTER) == expected.format("") + "keep one of them"


@pytest.mark.parametrize("dialect", ALL)
def test_options_with_an_underscore_are_ignored(dialect):
    assert read("_note: {anything: [goes, !here x]}\nwork-dir: a\n", dialect).work_dir == "a"
    assert read("free: {_x: y, a-b: 1, a_b: 2}", dialect).free == {"_x": "y", "a-b": "1", "a_b": "2"}


@pytest.mark.parametrize("dialect", ALL)
def test_a_file_mode_means_the_same_in_every_spelling_and_tool(dialect):
    files = (0o400, 0o440, 0o444, 0o600, 0o640, 0o644, 0o660, 0o664, 0o666)
    programs = (0o500, 0o550, 0o555, 0o700, 0o711, 0o750, 0o755, 0o775, 0o1777, 0o2775)
    for mode in files + programs:
        for spelling in (f"0o{mode:o}", f"0{mode:o}", f"{mode:o}", f"'{mode:o}'", str(mode)):
            assert warned(f"mode: {spelling}", dialect)[0].mode == mode, spelling


@pytest.mark.parametrize("dialect", ALL)
def test_only_an_ambiguous_mode_gets_a_warning(dialect):
    for clear in ("0o755", "0755", "493"):
        assert warned(f"mode: {clear}", dialect)[1] == []
    [warning] = warned("\nmode: 755", dialect)[1]
    assert warning.startswith("f.yaml:2:7: ")
    assert "was read as rwxr-xr-x; write `0o755`" in warning
    assert "not a mode" in said("mode: 0648", dialect)


@pytest.mark.parametrize(("dialect", "mode"), [(VAGGA, 0o777), (LITHOS, 0o777), (VERWALTER, 0o511)])
def test_a_mode_that_makes_sense_in_both_bases_keeps_its_released_meaning(dialect, mode):
    value, [warning] = warned("mode: 511", dialect)
    assert value.mode == mode
    assert f"write `0o{mode:o}`" in warning


@pytest.mark.parametrize("dialect", ALL)
def test_booleans_nulls_and_durations(dialect):
    def value(text, kind):
        return load(text, "f.yaml", list[kind], dialect).value

    assert value(b"[true, True, TRUE, false, False, FALSE]", bool) == [True] * 3 + [False] * 3
    assert value(b"[null, Null, NULL, 1]", int | None) == [None, None, None, 1]
    assert value(b"[NULL, TRUE, 3.10]", str | None) == ["NULL", "TRUE", "3.10"]
    assert value(b"[10, 1min 30s]", Duration) == [10, 90]


@pytest.mark.parametrize(("text", "meaning"), [("3.10", 3.1), ("01234", 1234), ("123e4", 123e4), ("FALSE", "FALSE")])
def test_an_ambiguous_untyped_value_keeps_its_meaning_and_gets_a_warning(text, meaning):
    value, [warning] = warned(f"anything:\n  a: [{text}, '{text}', 1.0, 0, 100, 0.5]", VERWALTER)
    assert value.anything["a"][:2] == [meaning, text]
    assert warning.startswith(f"f.yaml:2:7: `{text}` is read as ")


def test_warnings_without_a_handler_are_logged_once(caplog):
    for _ in range(2):
        read("anything: 7.20", VERWALTER)
    [message] = caplog.messages
    assert message.startswith("warning: f.yaml:1:11: `7.20` is read as the number 7.2")


@pytest.mark.parametrize(
    "text",
    [
        "wait: 1s\nwork-dir:_a\nmode: 0\n",
        "inner:\n__wait: 1s\n",
        "items:\n  -_a\n",
        "mode: 0\nwait: 1_s\n",
        "mode: 0\nanything: !Sh_echo\n",
        "mode: 0\n_\nwait: 1s\n",
    ],
)
@pytest.mark.parametrize(("character", "name"), [("\xa0", "no-break space (U+00A0)"), ("\u2003", "em space (U+2003)")])
def test_an_invisible_character_is_named_as_the_cause(text, character, name):
    message = said(text.replace("_", character), VAGGA)
    assert message.startswith("f.yaml:2:")
    assert name in message


def test_invisible_characters_in_text_stay_and_are_not_blamed_for_other_errors():
    assert warned("work-dir: 10\xa0km # a\xa0b", VAGGA) == (Box(work_dir="10\xa0km"), [])
    assert "U+00A0" not in said("work-dir: 10\xa0km\na: b: c", VAGGA)
    assert "zero width space (U+200B)" in warned("free:\n  \u200bA: b", VAGGA)[1][0]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_saved_on_windows(encoding):
    assert load("work-dir: é\r\n".encode(encoding), "f.yaml", Box, LITHOS).value.work_dir == "é"


def test_the_kind_is_shown_by_lithos_alone() -> None:
    assert said("a: b: c", LITHOS).startswith("f.yaml:1:5: Parse Error: a `:` is not allowed here")
    assert said("x: 1\ny: 2", LITHOS).startswith("f.yaml:1:1: Validation Error: unknown keys: x, y; ")
    with pytest.raises(ConfigError, match=r"^f.yaml:1:1: Decode Error: byte 0x80 is not UTF-8"):
        load(b"\x80", "f.yaml", Box, LITHOS)
    assert "Error:" not in said("x: 1", VERWALTER)


def test_vagga_shows_twenty_errors_the_others_all() -> None:
    text = "items:\n" + "- {}\n" * 30
    assert len(said(text, VAGGA).splitlines()) == 20
    for dialect in (LITHOS, CANTAL, VERWALTER):
        assert len(said(text, dialect).splitlines()) == 30


def test_free_values_have_types_in_verwalter_and_are_text_elsewhere() -> None:
    text = "anything: {a: 1, b: [1.5, true, yes, ~, '1']}"
    assert read(text, VERWALTER).anything == {"a": 1, "b": [1.5, True, "yes", None, "1"]}
    assert read(text, LITHOS).anything == {"a": "1", "b": ["1.5", "true", "yes", None, "1"]}
    assert read("anything: !Custom {x: !!str 1}", LITHOS).anything == {"x": "1"}
    assert "plain data; leave it out (in `anything`)" in said("anything: [!Custom x]", VERWALTER)


@pytest.mark.parametrize("dialect", ALL)
def test_merging_the_first_writer_wins(dialect: Dialect) -> None:
    text = """
free: &base {a: base, b: base}
inner:
  free: &other {b: other, c: other, d: other}
  inner:
    free:
      c: own
      <<: [*base, *other]
  work-dir: x
"""
    inner = read(text, dialect).inner
    assert inner is not None and inner.inner is not None
    assert inner.inner.free == {"c": "own", "a": "base", "b": "base", "d": "other"}


def test_merged_options_lose_against_their_other_spelling_too() -> None:
    text = "inner: &base {work-dir: base, wait: 1s}\n"
    whole = "inner: {<<: {work-dir: merged, wait: 1s}, work_dir: own}"
    assert read(whole, VAGGA).inner == Box(work_dir="own", wait=1.0)
    assert read("inner: {<<: [{work_dir: first}, {work-dir: second}]}", VAGGA).inner == Box(work_dir="first")
    assert read(text, VAGGA).inner == Box(work_dir="base", wait=1.0)


def test_merging_is_not_recursive_and_takes_mappings_only() -> None:
    assert read("inner: {<<: {free: {a: 1}}, free: {b: 2}}", VAGGA).inner == Box(free={"b": "2"})
    assert read("free: {<<: }", VAGGA).free == {}
    assert read("free: {'<<': x}", VAGGA).free == {"<<": "x"}
    for wrong in ("x", "[x]", "[[a]]"):
        assert "`<<` takes a mapping or a list of mappings; write `<<: *anchor`" in said(
            f"free: {{<<: {wrong}}}", VAGGA
        )


def test_anchors_work_everywhere() -> None:
    for dialect in ALL:
        value = read("work-dir: &x /y\nitems: &list [*x, b]\ninner: {items: *list, work-dir: *x}\n", dialect)
        assert value.inner == Box(items=("/y", "b"), work_dir="/y")


def test_unpacking_splices_lists() -> None:
    text = "anything: &a [x, y]\nitems: [1, !*Unpack [*a, [z], []], 2]\n"
    for dialect in ALL:
        assert read(text, dialect).items == ("1", "x", "y", "z", "2")


@pytest.mark.parametrize("wrong", ["[!*Unpack x]", "[!*Unpack [x]]", "[!*Unpack {a: [b]}]"])
def test_unpacking_takes_lists_of_lists(wrong: str) -> None:
    assert "!*Unpack [*first, *second]`" in said(f"items: {wrong}", VAGGA)


def test_unpacking_outside_a_list_is_refused() -> None:
    assert "the tag `!*Unpack` is not allowed here" in said("items: !*Unpack [[a]]", VAGGA)
    assert "`!*Unpack` must be an item of a list" in said("!*Unpack [[a]]", VAGGA)


@pytest.mark.parametrize("tag", ["!*Include", "!*IncludeSeq", "!*IncludeMap"])
def test_includes_are_vaggas_alone(tag: str) -> None:
    for dialect in (LITHOS, CANTAL, VERWALTER):
        message = f"`{tag}`: includes are not supported in {dialect.tool} files; write the content here"
        assert message in said(f"items: {tag} other.yaml", dialect)
        assert message in said(f"items: {tag} [other.yaml]", dialect)


def test_an_unknown_directive_names_the_known_ones() -> None:
    with pytest.raises(
        ConfigError, match=r"unknown tag `!\*Incl`; of this kind are known: `!\*Include`, `!\*IncludeSeq`"
    ):
        load(b"items: !*Incl x", "f.yaml", Box, VAGGA, root=Path("/nowhere"))
    assert "unknown tag `!*Incl`; of this kind are known: `!*Unpack`" in said("items: !*Incl x", LITHOS)
    assert "there are none in these files" in said("items: !*Incl x", Dialect(tool="bare"))
