"""Build cache keys: what changes a container's version and what does not; the digest cache."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import msgspec
import pytest

from manor.config.dialect import VAGGA
from manor.config.loader import load
from manor.vagga.build.cache_keys import Versions
from manor.vagga.errors import ConfigurationError, PreparationError, UnknownVersion
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.inputs import file_digests
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.python_project import expanded_lines
from manor.vagga.project.loader import Config
from manor.vagga.warm_start.plan_cache import cache_directory, unchanged


@pytest.fixture(autouse=True)
def cache(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A user's cache of its own."""
    place = tmp_path_factory.mktemp("cache")
    monkeypatch.setenv("XDG_CACHE_HOME", str(place))
    return place / "vagga"


def version(root: Path, text: str, name: str = "c") -> str:
    config = load(text.encode(), "vagga.yaml", Config, VAGGA).value
    files = ProjectFiles(root)
    try:
        return Versions(config.containers, files).version(name)
    finally:
        files.save()


BASE = """
containers:
  c:
    setup:
    - !Text { /a: one, /b: two }
    - !Copy { source: /work/src, path: /src }
    - !Depends listed
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "src").mkdir()
    (tmp_path / "src/file").write_text("content")
    (tmp_path / "src/file").chmod(0o640)
    (tmp_path / "src/link").symlink_to("file")
    (tmp_path / "listed").write_text("listed")
    return tmp_path


def test_layout_comments_order_and_runtime_options_do_not_change_a_version(root: Path) -> None:
    before = version(root, BASE)
    assert len(before) == 64
    same = """
    # a comment
    containers:
      other: { setup: [!Sh "true"] }
      c:
        environ: { A: b }
        auto-clean: true
        volumes: { /v: !Tmpfs {} }
        default-shell: [/bin/bash, -c, $cmdline]
        setup:
        - !Text
          /b: two
          /a: one
        - !Copy { path: /src, source: /work/src }
        - !Depends { path: listed }
    """
    assert version(root, same) == before


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("one", "One"),
        ("/a:", "/aa:"),
        ("path: /src", "path: /srv"),
        ("listed", "src"),
        ("setup:", "uids: [0]\n    setup:"),
        ("/src }", "/src, owner-uid: 1 }"),
        ("/src }", "/src, preserve-permissions: true }"),
        ("- !Depends", "- !Sh 'true'\n    - !Depends"),
    ],
)
def test_every_field_of_a_step_counts(root: Path, old: str, new: str) -> None:
    assert old in BASE
    assert version(root, BASE.replace(old, new)) != version(root, BASE)


@pytest.mark.parametrize("setup", ["- !Copy { source: /work/src, path: /src }", "- !Depends src"])
def test_content_execute_bit_link_target_and_names_count_but_write_bits_and_times_do_not(
    root: Path, setup: str
) -> None:
    text = f"containers:\n  c:\n    setup:\n    {setup}\n"
    file, link = root / "src/file", root / "src/link"
    seen = [version(root, text)]

    def expect(*, changed: bool) -> None:
        now = version(root, text)
        assert (now not in seen) is changed
        seen.append(now)

    file.chmod(0o600)
    expect(changed=False)
    file.chmod(0o666)
    expect(changed=False)
    os.utime(file, (1, 1))
    expect(changed=False)
    file.chmod(0o700)
    expect(changed=True)
    file.write_text("other content")
    expect(changed=True)
    link.unlink()
    link.symlink_to("elsewhere")
    expect(changed=True)
    file.rename(root / "src/renamed")
    expect(changed=True)


def test_a_file_replaced_by_one_of_equal_size_and_time_is_noticed(root: Path) -> None:
    target = root / "listed"
    os.utime(target, (1, 1))
    first = version(root, BASE)
    other = root / "other"
    other.write_text("LISTED")
    os.utime(other, (1, 1))
    other.replace(target)
    assert version(root, BASE) != first
    target.write_text("listed")  # in place: same inode, same size, and the time set back
    os.utime(target, (1, 1))
    assert version(root, BASE) == first


def test_a_damaged_cache_of_digests_is_ignored(root: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_digests, "SETTLED_NS", -(10**9))
    first = version(root, BASE)
    (digests,) = cache.glob("file-digests/*")
    digests.write_bytes(b"\xff nonsense")
    assert version(root, BASE) == first


def test_each_project_has_its_own_digests(root: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_digests, "SETTLED_NS", -(10**9))
    version(root, BASE)
    version(root / "src", "containers: { c: { setup: [!Depends file] } }")
    assert sorted(len(msgspec.msgpack.decode(file.read_bytes())) for file in cache.glob("file-digests/*")) == [1, 2]


@pytest.mark.parametrize("changed", ["first", "second"])
def test_each_symlink_on_the_way_to_a_file_is_watched(root: Path, changed: str) -> None:
    (root / "first").symlink_to("second")
    (root / "second").symlink_to("src")
    files = ProjectFiles(root)
    assert files.text("first/file") == "content"
    assert unchanged(tuple(files.watched.items()))
    (root / changed).unlink()
    (root / changed).symlink_to("elsewhere")
    assert not unchanged(tuple(files.watched.items()))


def test_who_has_no_home_has_no_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_CACHE_HOME")
    for home in ("", "relative"):
        monkeypatch.setenv("HOME", home)
        assert cache_directory() is None
    monkeypatch.delenv("HOME")
    assert cache_directory() is None


def test_a_missing_file_leaves_the_version_unknown_and_is_named(root: Path) -> None:
    (root / "listed").unlink()
    with pytest.raises(UnknownVersion, match="`listed`"):
        version(root, BASE)


def test_names_and_targets_that_are_no_text_are_named(root: Path) -> None:
    odd = os.fsencode(root) + b"/src/odd"
    for make, name in ((partial(os.symlink, b"\xff", odd), odd), (partial(os.mkfifo, odd + b"\xff"), odd + b"\xff")):
        make()
        with pytest.raises(PreparationError, match="is not UTF-8"):
            version(root, BASE)
        os.unlink(name)


def test_a_change_below_reaches_everything_built_on_it(root: Path) -> None:
    text = BASE + "  d: { setup: [!Container c] }\n  e: { setup: [!Build {container: d, path: /x}] }\n"
    before = version(root, text, "e")
    (root / "src/file").write_text("changed")
    assert version(root, text, "e") != before


def test_nested_requirements_are_expanded_in_place(root: Path) -> None:
    (root / "more").mkdir()
    (root / "requirements.txt").write_text("a==1\n# comment\n\n-r more/extra.txt\n b==2  # why \n")
    (root / "more/extra.txt").write_text("c==3\n--constraint=limits.txt\n")
    (root / "more/limits.txt").write_text("d<4\n")
    (root / "circle.txt").write_text("-r circle.txt\n")
    assert expanded_lines("requirements.txt", ProjectFiles(root)) == ["a==1", "c==3", "b==2"]
    with pytest.raises(ConfigurationError, match=r"circle\.txt -> circle\.txt"):
        expanded_lines("circle.txt", ProjectFiles(root))


def test_a_local_package_counts_by_its_content(root: Path) -> None:
    (root / "lib").mkdir()
    (root / "lib/setup.py").write_text("1")
    (root / "requirements.txt").write_text("-e ./lib\n./lib[extra]\n")
    text = "containers: { c: { setup: [!Py3Requirements requirements.txt] } }"
    first = version(root, text)
    (root / "lib/setup.py").write_text("2")
    assert version(root, text) != first
    (root / "lib/setup.py").write_text("1")
    assert version(root, text) == first


def test_the_project_itself_as_a_package_counts_too(root: Path) -> None:
    """Used where it lies (`-e`), only what says what it needs."""
    (root / "setup.py").write_text("1")
    texts = [f"containers: {{ c: {{ setup: [!Py3Install ['{one}']] }} }}" for one in (".", "-e .")]
    first = [version(root, text) for text in texts]
    (root / "code.py").write_text("1")
    assert [version(root, text) == before for text, before in zip(texts, first, strict=True)] == [False, True]
    (root / "setup.py").write_text("2")
    assert version(root, texts[1]) != first[1]


def test_a_list_of_requirements_behind_a_link_is_watched_there(root: Path) -> None:
    (root / "requirements.txt").symlink_to("listed")
    files = ProjectFiles(root)
    assert files.text("requirements.txt") == "listed"
    assert {str(root / "requirements.txt"), str(root / "listed")} <= files.watched.keys()


def test_a_link_out_of_the_project_is_refused(root: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    outside = tmp_path_factory.mktemp("outside")
    (outside / "id_rsa").write_text("secret")
    (root / "link").symlink_to(outside)
    with pytest.raises(ConfigurationError, match="leads out of the project"):
        version(root, "containers: { c: { setup: [!Copy { source: /work/link/id_rsa, path: /x }] } }")


DIGEST = f"sha256:{0:064}"
PINS = f"[{{ reference: 'docker://r.test/a', architecture: amd64, id: '{DIGEST}', digest: '{DIGEST}' }}]"


@pytest.mark.parametrize(
    ("change", "tools", "is_equal"),
    [
        ({"pins": PINS}, {}, True),
        ({"edited": "unread"}, {}, True),
        ({"edited": "unread"}, {"image-triggers": {}}, False),
        ({"edited": "own"}, {}, False),
        ({"edited": "of-base"}, {}, False),
    ],
)
def test_the_digest_of_the_sources_ignores_what_only_a_checkout_has(tmp_path: Path, change, tools, is_equal) -> None:
    def digests(pins="[]", edited=""):
        for name in ("unread", "own", "of-base"):
            (tmp_path / name).write_text("edited" if name == edited else "")
        base = '!Dockerfile { text: "FROM r.test/a\\nCOPY of-base /" }'
        step = f'!Dockerfile {{ text: "FROM b\\nCOPY own /", pins: {pins}, built-contexts: {{ b: {base} }} }}'
        containers = f"containers: {{ base: {{ setup: [{step}] }}, c: {{ setup: [!Container base] }} }}"
        config = load(containers.encode(), "vagga.yaml", Config, VAGGA).value
        versions = Versions(config.containers, ProjectFiles(tmp_path))
        return versions.version("c"), versions.source_digest("c", versions.recipe("c"), BuildState(tools=tools))

    before, after = digests(), digests(**change)
    assert before[0] != after[0]
    assert (before[1] == after[1]) == is_equal


@pytest.mark.parametrize(
    ("instruction", "tools", "has_digest"),
    [
        ("ADD https://r.test/file /", {}, False),
        ("ADD git@r.test:repository.git /", {}, False),
        ("USER app", {"image-downloads": {}}, False),
        (f"ADD --checksum={DIGEST} https://r.test/file /", {}, True),
    ],
)
def test_a_download_that_may_change_leaves_the_sources_unknown(tmp_path: Path, instruction, tools, has_digest) -> None:
    step = f'!Dockerfile {{ text: "FROM scratch\\n{instruction}" }}'
    containers = f"containers: {{ base: {{ setup: [{step}] }}, c: {{ setup: [!Container base] }} }}"
    versions = Versions(load(containers.encode(), "vagga.yaml", Config, VAGGA).value.containers, ProjectFiles(tmp_path))
    assert bool(versions.source_digest("c", versions.recipe("c"), BuildState(tools=tools))) == has_digest


@pytest.mark.parametrize(
    ("rebuild", "edited", "is_equal"), [("a", "own", True), ("a", "base", False), ("b", "", False)]
)
def test_the_sources_of_the_base_leave_out_the_later_steps(tmp_path: Path, rebuild, edited, is_equal) -> None:
    def base_digest(rebuild, edited):
        for name in ("own", "base"):
            (tmp_path / name).write_text("edited" if name == edited else "")
        base = f'!Dockerfile {{ text: "FROM scratch\\nCOPY base /", rebuild: {rebuild} }}'
        own = "!Container base, !Copy { source: /work/own, path: /own }"
        containers = f"containers: {{ base: {{ setup: [{base}] }}, c: {{ setup: [{own}] }} }}"
        config = load(containers.encode(), "vagga.yaml", Config, VAGGA).value
        return Versions(config.containers, ProjectFiles(tmp_path)).base_source_digest("c", BuildState())

    assert (base_digest("a", "") == base_digest(rebuild, edited)) == is_equal
