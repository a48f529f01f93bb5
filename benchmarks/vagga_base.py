"""Bootstrap an uncached Debian base: `vagga _build` against plain `mmdebstrap`, from the same mirror."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable
from pathlib import Path

from benchmarks import children
from benchmarks.measure import Row, Size, in_turn, seconds

CONFIG = "containers: { deb: { setup: [!Debian bookworm] } }\n"
WITHIN_S = 1800.0


def run(size: Size) -> Iterable[Row]:
    if size is Size.SMALL:  # the tests' cache may have it
        cache = Path(os.environ.get("MANOR_TEST_CACHE", "~/.cache/manor-tests")).expanduser() / "vagga"
        cache.mkdir(parents=True, exist_ok=True)
        yield Row("a base of Debian, perhaps from the cache", by_vagga(cache), "s")
        return
    ours_s, alone_s = in_turn(1, by_vagga, by_mmdebstrap)
    yield Row("a base of Debian, downloaded and built", ours_s, "s", "mmdebstrap", alone_s)


def by_vagga(cache: Path | None = None) -> float:
    """Return the time in seconds, excluding cleanup."""
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as name:
        directory = Path(name).resolve()
        (directory / "vagga.yaml").write_text(CONFIG)
        settings = f"{{ cache-dir: {cache} }}" if cache else "{}"
        environ = {"HOME": name, "XDG_CACHE_HOME": "", "VAGGA_SETTINGS": settings}
        vagga = children.ours("vagga")
        built_s = seconds(
            lambda: children.run([vagga, "_build", "deb"], cwd=directory, environ=environ, within_s=WITHIN_S)
        )
        children.run([vagga, "_clean", "--everything"], cwd=directory, environ=environ)
        return built_s


def by_mmdebstrap() -> float:
    """Bootstrap into an archive, then extract it to get a usable directory."""
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as name:
        base, root = Path(name, "base.tar"), Path(name, "root")
        root.mkdir()

        def make() -> None:
            children.run(["mmdebstrap", "--variant=minbase", "bookworm", base], within_s=WITHIN_S)
            children.run(["tar", "-xf", base, "-C", root, "--exclude=./dev"])

        return seconds(make)
