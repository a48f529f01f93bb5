"""The files of a checkout on which a test's result depends."""

import ast
import contextlib
import hashlib
import os
import re
import subprocess
from functools import cache, cached_property
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from tests.stages.table import is_below

_NOT_THE_PRODUCT = ("tests", "benchmarks", "docs", ".ci", ".github")
_USES_THE_MANUAL = re.compile(r"""\bDOCS\b|["']docs["'/]""")
_QUOTED_FILE_NAME = re.compile(r"""["'/]([\w-]+\.\w+)(?=["'])""")
_ANY_PAGE = re.compile(r"[*}]\.md\b|sphinx")


def is_product(path):
    return not is_below(path, _NOT_THE_PRODUCT) and not _is_prose(path)


def _is_prose(path):
    return path.startswith("docs/") or ("/" not in path and path.endswith(".md"))


def _is_test(path):
    return path.startswith("tests/") and re.search(r"/test_\w+\.py$", path) is not None


def list_files(root, *arguments):
    """Return the paths that a git command prints."""
    output = subprocess.check_output(["git", arguments[0], "-z", *arguments[1:]], cwd=root)
    return set(os.fsdecode(output).split("\0")) - {""}


class Checkout:
    """A working tree, as it is when it is first read. Paths are relative to its root."""

    def __init__(self, root):
        self.root = Path(root)
        listed = list_files(root, "ls-files", "--cached", "--others", "--exclude-standard")
        self.files = {path for path in listed if (self.root / path).is_file()}
        self.tests = set(filter(_is_test, self.files))
        self.product = set(filter(is_product, self.files))
        self._prose = set(filter(_is_prose, self.files))
        self._times = {path: self._time_of(path) for path in self.files}
        for name in ("test_code", "_hash", "_neighbours", "_imported_by", "_mentions"):
            setattr(self, name, cache(getattr(self, name)))

    def test_code(self, path):
        """Return a test file or program with its harnesses, their data, and the pages that they read."""
        directories = PurePosixPath(path).parents
        start = {path} | ({f"{directory}/conftest.py" for directory in directories} & self.files)
        found = _closure(start, self._neighbours)
        return found | self._pages_read_by(found)

    def imported_source(self, path):
        """Return the product's modules that a test file imports, directly or not."""
        return _closure(self.test_code(path), self._imported_by) & self.product

    def digest(self, paths):
        """Hash these files, and the variables that change what a test does."""
        settings = [f"{name}={value}" for name, value in os.environ.items() if name.startswith("MANOR_")]
        lines = [*settings, *(f"{path} {self._hash(path)}" for path in paths)]
        return hashlib.sha256(os.fsencode("\n".join(sorted(lines)))).hexdigest()[:16]

    def edited_meanwhile(self):
        """Return the files that have been written or deleted since the checkout was listed."""
        return {path for path, time in self._times.items() if self._time_of(path) != time}

    def _time_of(self, path):
        with contextlib.suppress(FileNotFoundError):
            return (self.root / path).stat().st_mtime_ns

    def _hash(self, path):
        file = self.root / path
        return f"{os.access(file, os.X_OK)} {hashlib.sha256(file.read_bytes()).hexdigest()}"

    def _neighbours(self, path):
        imported = self._imported_by(path) - self.product
        if path.startswith("benchmarks/"):  # they are imported by name
            return imported | {other for other in self.files if other.startswith("benchmarks/")}
        if path.endswith("/__init__.py"):
            return imported
        return imported | self._data.get(self._owner(path), set())

    @cached_property
    def _data(self):
        """The files below tests/ that nothing imports, by the directory whose modules may read or start them."""
        own = {path for path in self.files if path.startswith("tests/")}
        imported = set().union(*map(self._imported_by, own))
        data = {}
        for path in own - imported - self.tests:
            if not path.endswith(("/__init__.py", "/__main__.py", "/conftest.py")):
                data.setdefault(self._owner(path), set()).add(path)
        return data

    def _owner(self, path):
        return next((parent for parent in PurePosixPath(path).parents if parent in self._test_directories), None)

    @cached_property
    def _test_directories(self):
        return {PurePosixPath(path).parent for path in self.tests}

    def _imported_by(self, path):
        names = _imported_names((self.root / path).read_bytes()) if path.endswith(".py") else ()
        return {file for name in names for file in _possible_files(name)} & self.files

    def _pages_read_by(self, paths):
        """Return the pages that these files name; all pages if they use the manual, but it is unclear which part."""
        mentions = [self._mentions(path) for path in paths if path.endswith(".py")]
        pages = set().union(*(mention.pages for mention in mentions))
        if not pages and any(mention.uses_the_manual for mention in mentions):
            return self._prose
        return pages

    def _mentions(self, path):
        text = (self.root / path).read_text()
        uses_the_manual = _USES_THE_MANUAL.search(text) is not None
        if uses_the_manual and _ANY_PAGE.search(text):
            return _Mentions(self._prose, uses_the_manual)
        names = set(_QUOTED_FILE_NAME.findall(text))
        return _Mentions({page for page in self._prose if page.rpartition("/")[2] in names}, uses_the_manual)


class _Mentions(NamedTuple):
    pages: set[str]
    uses_the_manual: bool


def _closure(start, neighbours):
    found, pending = set(start), list(start)
    while pending:
        new = neighbours(pending.pop()) - found
        found |= new
        pending += new
    return found


def _imported_names(source):
    try:
        tree = ast.parse(source)
    except SyntaxError:  # test data, or an edit that pytest will report
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def _possible_files(name):
    parts = name.split(".")
    for length in range(1, len(parts) + 1):
        stem = "/".join(parts[:length])
        yield from (f"{stem}.py", f"{stem}/__init__.py", f"src/{stem}.py", f"src/{stem}/__init__.py")
