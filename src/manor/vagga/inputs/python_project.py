"""Find the project files that a Python installation depends on: nested requirements files and local packages.

The installer reads the user's own files, so this module only has to recognise references to paths.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import stat
import urllib.parse
from collections.abc import Iterable, Iterator
from typing import Any, Final

from manor.vagga.errors import ConfigurationError
from manor.vagga.inputs.file_digests import ProjectFiles, SelectedFile
from manor.vagga.inputs.file_selection import parse_rules
from manor.vagga.inputs.manifests import parse_toml, strings, table, tables
from manor.vagga.inputs.path_rules import project_relative

DESCRIPTIONS: Final = ("/pyproject.toml", "/setup.cfg", "/setup.py")
LOCK_FILES: Final = ("uv.lock", "poetry.lock", "pylock.toml")  # in order of preference
WITHOUT_LEFTOVERS: Final = (
    "/", "!__pycache__/", "!*.egg-info/", "!.eggs/", "!.venv/", "!.tox/", "!.nox/", "!.*_cache/", "!.coverage",
    "!build/lib/", "!build/lib.*/", "!build/bdist.*/", "!build/temp.*/", "!build/scripts-*/", "!build/__editable__*/",
    "!dist/*.whl", "!dist/*.tar.gz", "!/dist/.gitignore",
)  # fmt: skip
BUILT_IN_PLACE: Final = ("!*.cpython-*.so", "!*.abi3.so")  # by editable installs
ARCHIVES: Final = (".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
NESTED_FILES_MAX: Final = 200
NESTED: Final = re.compile(r"(-r|-c|--requirement|--constraint)[\s=]*([\"']?)(.+?)\2")
_DEPENDENCY_KEYS: Final = ("dependencies", "optional-dependencies")
_PATH_OPTION: Final = re.compile(r"(?:^|\s)(?:-f|-i|--find-links|--(?:extra-)?index-url)[\s=]*(\"[^\"]+\"|\S+)")


class PythonInputs:
    """Everything in the project that an installation reads.

    Attributes:
        lines, constraints: of requirements files, without comments, nested files expanded in place.
        local: the files of each local package, archive or `--find-links` directory, by its path as written.
        copied: those of the files that are not installed in editable mode.
        documents: the text of TOML files, by path.
        metadata: the text of the local packages' pyproject.toml files.
        paths: the requirements files that were read.
    """

    def __init__(self, files: ProjectFiles) -> None:
        self.lines: list[str] = []
        self.constraints: list[str] = []
        self.local: dict[str, list[SelectedFile]] = {}
        self.copied: list[list[SelectedFile]] = []
        self.documents: dict[str, str] = {}
        self.metadata: list[str] = []
        self.paths: list[str] = []
        self._files = files
        self._packages: set[tuple[str, bool]] = set()

    def add_requirements(self, file: str, above: tuple[str, ...] = (), *, constraints: bool = False) -> None:
        """Add a requirements file. `above` lists the files that include it."""
        if file in above:
            raise ConfigurationError(f"requirements files include each other: {' -> '.join([*above, file])}")
        if len(self.paths) == NESTED_FILES_MAX:
            raise ConfigurationError(f"{file}:1:1: more than {NESTED_FILES_MAX} nested requirements files; merge some")
        self.paths.append(file)
        self.add_lines(self._files.text(file).splitlines(), (*above, file), constraints=constraints)

    def add_lines(self, lines: Iterable[str], chain: tuple[str, ...], *, constraints: bool = False) -> None:
        """Add lines in the syntax of requirements.txt. They come from the last file of `chain`."""
        directory = os.path.dirname(chain[-1])
        for number, parts in _logical_lines(lines):
            line = "".join(part.removesuffix("\\") for part in parts)
            if (nested := NESTED.fullmatch(line)) and not nested[3].startswith(("http://", "https://")):
                if (path := local_path(nested[3], directory)) is None:
                    text = f"`{nested[3]}` leads out of the project; keep the file inside it"
                    raise ConfigurationError(f"{chain[-1]}:{number}:1: {text}")
                self.add_requirements(path, chain, constraints=constraints or nested[1] in ("-c", "--constraint"))
                continue
            (self.constraints if constraints else self.lines).extend(parts)
            for location in _PATH_OPTION.findall(line):
                self.add_links(location.strip("\"'"), directory)
            self._add_requirement(line, "")

    def add_links(self, location: str, directory: str = "") -> None:
        """Add a `--find-links` location if it is in the project, beside the requirements file or at the top."""
        for path in (local_path(location, directory), local_path(location, "")):
            if path is not None and self._files.exists(path):
                rules = tuple(f"/**/*{suffix}" for suffix in (*ARCHIVES, ".html"))
                self.local[f"--find-links {path}"] = self._select(path, rules)
                return

    def add_project(self, file: str, *, editable: bool) -> None:
        """Add a pyproject.toml or a lock file, with the local packages that it names."""
        directory, name = os.path.split(file)
        document = self.read_toml(file)
        if not name.startswith("pylock."):
            pyproject = self.read_toml(os.path.join(directory, "pyproject.toml"))
            live = editable or not ("build-system" in pyproject or table(pyproject, "tool", "uv").get("package"))
            self._add_package(directory or ".", "", editable=live, everything_copied=not editable)
            if self._files.exists(settings := os.path.join(directory, "uv.toml")):
                self.read_toml(settings)
        for entry in tables(document.get("package") or document.get("packages")):
            for path, is_editable in _locked_paths(entry):
                self._add_package(
                    path, directory, editable=is_editable and (editable or "virtual" in table(entry, "source"))
                )

    def read_toml(self, path: str) -> dict[str, Any]:
        self.documents[os.path.normpath(path)] = text = self._files.text(path)
        return parse_toml(text, path)

    def _add_requirement(self, line: str, directory: str) -> None:
        spec, editable = re.subn(r"^(-e|--editable)[\s=]*", "", line)
        spec = re.split(r"[;\[#]|\s--", re.sub(r"^[\w.-]+\s*(\[[^\]]*\]\s*)?@\s*", "", spec))[0].strip()
        with contextlib.suppress(ValueError):
            spec = " ".join(shlex.split(spec))
        is_path = editable or "/" in spec or spec.startswith((".", "file:")) or spec.endswith(ARCHIVES)
        if is_path and spec and spec[0] != "-":
            self._add_package(spec, directory, editable=bool(editable), all_files=local_path(spec, directory) != ".")

    def _add_package(
        self, written: str, directory: str, *, editable: bool, all_files: bool = False, everything_copied: bool = False
    ) -> None:
        """An editable package runs from /work, so only its metadata is an input unless `all_files` is set."""
        if (path := local_path(written, directory)) is None or (path, editable) in self._packages:
            return
        self._packages.add((path, editable))
        rules = WITHOUT_LEFTOVERS if not editable else WITHOUT_LEFTOVERS + BUILT_IN_PLACE if all_files else DESCRIPTIONS
        found = self._select(path, rules)
        self.local.setdefault(os.path.join(directory, written.removeprefix("file:")), []).extend(found)
        if not editable and found[0].kind == stat.S_IFDIR:
            self.copied.append(found)
        if not any(one.path == "pyproject.toml" for one in found):
            return
        file = os.path.normpath(f"{path}/pyproject.toml")
        self.metadata.append(self._files.text(file))
        pyproject = parse_toml(self.metadata[-1], file)
        for dependency, is_editable in self._path_dependencies(pyproject, path):
            live = is_editable and not everything_copied
            self._add_package(dependency, path, editable=live, everything_copied=everything_copied)
        for requirement in strings([table(pyproject, "project").get(key) for key in _DEPENDENCY_KEYS]):
            self._add_requirement(requirement.replace("{root:uri}", "."), path)
        dynamic = table(pyproject, "tool", "setuptools", "dynamic")
        for name in strings([dynamic.get(key) for key in _DEPENDENCY_KEYS]):
            if editable and (listed := local_path(name, path)) is not None:
                self.documents[listed] = self._files.text(listed)

    def _path_dependencies(self, pyproject: dict[str, Any], path: str) -> Iterator[tuple[str, bool]]:
        uv, poetry = table(pyproject, "tool", "uv"), table(pyproject, "tool", "poetry")
        for source in tables([uv.get("sources"), poetry.get("dependencies"), poetry.get("group")]):
            if isinstance(source.get("path"), str):
                yield source["path"], bool(source.get("editable") or source.get("develop"))
        members = strings(table(uv, "workspace").get("members"))
        yield from ((member, True) for member in self._files.directories_with("pyproject.toml", path, members))

    def _select(self, path: str, rules: tuple[str, ...]) -> list[SelectedFile]:
        return self._files.select(self._files.behind_links(path).place, parse_rules(rules, with_defaults=True))


def expanded_lines(file: str, files: ProjectFiles, above: tuple[str, ...] = ()) -> list[str]:
    """Return the requirement lines of a file and those it includes, without comments and constraints."""
    inputs = PythonInputs(files)
    inputs.add_requirements(file, above)
    return inputs.lines


def local_path(text: str, directory: str) -> str | None:
    """Resolve a path or `file:` URL relative to the project; None for other URLs and for paths in the image."""
    text = re.sub(r"\$\{(PROJECT_ROOT|PWD)\}", "/work", text)
    if text.startswith("file:"):
        text = urllib.parse.unquote(re.sub(r"^file:(//(localhost)?)?", "", text))
    return None if ":" in text or "${" in text else project_relative(text, directory)


def _locked_paths(entry: dict[str, Any]) -> Iterator[tuple[str, bool]]:
    """Yield the local paths in one table of a lock file, and whether each is used in place."""
    source = table(entry, "source")
    found = [(source.get(key), key in ("editable", "virtual")) for key in ("editable", "virtual", "directory", "path")]
    if source.get("type") in ("directory", "file"):  # poetry.lock
        found.append((source.get("url"), entry.get("develop") is True))
    if not source:  # pylock.toml
        files = tables([entry.get(key) for key in ("directory", "archive", "sdist", "wheels")])
        found += [(file.get("path"), file.get("editable") is True) for file in files]
    return ((path, in_place) for path, in_place in found if isinstance(path, str))


def _logical_lines(lines: Iterable[str]) -> Iterator[tuple[int, list[str]]]:
    """Group stripped lines that a backslash continues; each group comes with its last line's number."""
    parts: list[str] = []
    for number, raw in enumerate([*lines, ""], start=1):
        if line := re.sub(r"(^|\s)#.*", "", raw).strip():
            parts.append(line)
        if parts and not line.endswith("\\"):
            yield number, parts
            parts = []
