"""Find the project files that installing a package.json reads, and the package manager that it asks for."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from manor.config.loader import load_data
from manor.vagga.errors import ConfigurationError
from manor.vagga.inputs.file_digests import ProjectFiles, SelectedFile
from manor.vagga.inputs.file_selection import parse_rules
from manor.vagga.inputs.manifests import parse_json, strings, table
from manor.vagga.inputs.path_rules import project_relative

LOCK_FILES: Final = {
    "package-lock.json": "npm",
    "npm-shrinkwrap.json": "npm",
    "pnpm-lock.yaml": "pnpm",
    "yarn.lock": "yarn",
}
CONFIGURATION: Final = (
    ".npmrc", ".yarnrc", ".yarnrc.yml", ".yarn/releases", ".yarn/plugins", ".yarn/patches", ".pnpmfile.cjs",
    "pnpm-workspace.yaml", "patches", "prisma/schema.prisma",
)  # fmt: skip
DEPENDENCY_KEYS: Final = ("dependencies", "devDependencies", "optionalDependencies", "overrides", "resolutions")
INSTALL_SCRIPTS: Final = ("preinstall", "install", "postinstall", "prepare")
PNPM_BY_LOCK_VERSION: Final = {"5": "7", "6": "8"}
PNPM_DEFAULT: Final = "10"


class PackageManager(NamedTuple):
    """npm, pnpm, yarn (version 1) or berry (later yarn), the npm package that provides it, and its lock file."""

    name: str
    package: str
    lock: str | None


class NodeProject:
    """A package.json with everything that it refers to. Paths are relative to the vagga project.

    Attributes:
        manifests: the parsed package.json of the top, of each workspace and of each local package, by directory.
        copied: the directories of packages that are copied into the image, and not linked to /work.
    """

    def __init__(self, files: ProjectFiles, file: str, *, editable: bool = True, extra: Iterable[str] = ()) -> None:
        self._files = files
        self._selected: dict[str, SelectedFile] = {}
        self.directory = files.behind_links(os.path.dirname(file)).place
        self.manifests = {self.directory: parse_json(files.text(file), file)}
        self.copied: list[str] = []
        self.manager = self._find_manager()
        top, pnpm = self.manifests[self.directory], table(self.manifests[self.directory], "pnpm")
        if files.exists(path := self._path("pnpm-workspace.yaml")):
            pnpm = pnpm | table(load_data(files.text(path).encode(), path))
        globs = strings([table(top, "workspaces").get("packages", top.get("workspaces")), pnpm.get("packages")])
        self.workspaces = [*map(self._path, files.directories_with("package.json", self.directory, globs))]
        for path in (file, *extra):
            self._add(path)
        self._add_existing(self.directory, [*LOCK_FILES, *CONFIGURATION, *strings(pnpm.get("patchedDependencies"))])
        pending = [self.directory, *self.workspaces]
        for directory in pending:  # grows as local packages are found
            manifest = self._add_package(directory, linked=editable and directory in self.workspaces)
            specs = [*map(manifest.get, DEPENDENCY_KEYS), pnpm.get("overrides") if manifest is top else None]
            for spec in strings(specs):
                if (local := local_package(spec, directory)) is not None:
                    place = files.behind_links(local).place
                    if place not in pending and files.exists(f"{place}/package.json"):
                        pending.append(place)
                    if place not in pending or place != local:
                        self._add(local)

    @property
    def selected(self) -> list[SelectedFile]:
        """All input files, parents first."""
        return [self._selected[place] for place in sorted(self._selected)]

    @property
    def sources(self) -> str:
        """A text with the specifier or URL of every dependency."""
        specs = strings([[*map(manifest.get, DEPENDENCY_KEYS)] for manifest in self.manifests.values()])
        lock = self._files.text(self.manager.lock) if self.manager.lock else ""
        return "\n".join([*specs, lock])

    def _add_package(self, directory: str, *, linked: bool) -> dict[str, Any]:
        if directory == self.directory:
            self._add_existing(directory, _script_paths(self.manifests[directory]))
            return self.manifests[directory]
        file = f"{directory}/package.json"
        manifest = self.manifests[directory] = parse_json(self._files.text(file), file)
        self._add_existing(directory, ["package.json", ".npmrc", *strings(manifest.get("bin"))])
        if not linked or table(manifest, "scripts").keys() & set(INSTALL_SCRIPTS):
            self._add(directory)
            self._add_existing(directory, _script_paths(manifest))
        if not linked:
            self.copied.append(directory)
        return manifest

    def _add_existing(self, directory: str, names: Iterable[str]) -> None:
        for name in names:
            path = project_relative(name, directory)
            if path and path not in (".", directory) and "node_modules" not in path and self._files.exists(path):
                self._add(path)

    def _add(self, path: str) -> None:
        self._selected |= {one.place: one for one in package_files(self._files, path)}

    def _path(self, name: str) -> str:
        return os.path.normpath(os.path.join(self.directory, name))

    def _find_manager(self) -> PackageManager:
        """`packageManager` decides; without it, the lock file does."""
        pinned = re.match(r"(npm|pnpm|yarn)@([0-9][\w.-]*)", str(self.manifests[self.directory].get("packageManager")))
        locks = {tool: path for name, tool in LOCK_FILES.items() if self._files.exists(path := self._path(name))}
        name, version = pinned.groups() if pinned else (next(iter(locks), "npm"), "")
        text = self._files.text(lock) if (lock := locks.get(name)) else ""
        if name == "pnpm" and not version:
            found = re.search(r"lockfileVersion: '?([0-9]+)", text)
            version = PNPM_BY_LOCK_VERSION.get(found[1] if found else "", PNPM_DEFAULT)
        if name == "yarn":
            found = re.search(r"(?m)^__metadata:\s+version: ([0-9]+)", text)
            version = version or ("1" if not found else "3" if int(found[1]) < 8 else "4")
            if version.partition(".")[0] != "1":
                return PackageManager("berry", f"@yarnpkg/cli-dist@{version}", lock)
        return PackageManager(name, f"{name}@{version}", lock)


def local_package(spec: str, directory: str = "") -> str | None:
    """Return the project path that a dependency specifier names; None for remote ones and paths in the image."""
    found = re.fullmatch(r"(?:file|link|portal):(?://(?=/))?(.+)|((?:\.\.?(?:/|$)|/).*|[^:]+\.(?:tgz|tar\.gz))", spec)
    if found is None:
        return None
    written = found[1] or found[2]
    if (path := project_relative(written, directory)) is None and not written.startswith("/"):
        raise ConfigurationError(f"the dependency `{spec}` is outside of the project; move vagga.yaml above both")
    return path


def package_files(files: ProjectFiles, path: str) -> list[SelectedFile]:
    """Select a file or a package's directory without its installed modules; for a symlink, its target as well."""
    rules = parse_rules(("/", "!node_modules/"), with_defaults=True)
    found = files.select(os.path.normpath(path), rules)
    return found + (files.select(files.behind_links(path).place, rules) if found[0].kind == stat.S_IFLNK else [])


def _script_paths(manifest: dict[str, Any]) -> Iterator[str]:
    """Yield words of the install scripts, and of the scripts they call, that may be paths, with their directories."""
    scripts, names = table(manifest, "scripts"), list(INSTALL_SCRIPTS)
    for name in names:
        for word in re.findall(r"[\w./:@-]{1,200}", str(scripts.get(name, ""))):
            if word in scripts and word not in names:
                names.append(word)
            elif "." in word or "/" in word:
                yield from (word, f"{word}.js", os.path.dirname(word))
