"""Node packages: `!NpmConfig`, `!NpmInstall`, `!NpmDependencies`. Node stays in the image; package managers do not."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final
from urllib.parse import urlsplit

from manor.config.units import Length
from manor.vagga.inputs.downloads import Fetcher
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.git_ssh_relay import mentions_ssh, start_relay
from manor.vagga.inputs.node_project import NodeProject, PackageManager, local_package, package_files
from manor.vagga.inputs.path_rules import ProjectPath
from manor.vagga.steps.build_root import BuildRoot
from manor.vagga.steps.files import check_unchanged, copy_inputs
from manor.vagga.steps.node_modules import MODULES, PACKAGES, has_entries, move_into_image
from manor.vagga.steps.packages import install_packages
from manor.vagga.steps.step import CacheInputs, Step, content_fields

CACHE: Final = "/run/vagga/npm"
PREFIX: Final = "/run/vagga/npm-prefix"
QUIETLY: Final = ("--no-audit", "--no-fund", "--no-update-notifier", "--loglevel=error", f"--cache={CACHE}")
_USES_GIT: Final = re.compile(r"(?m)git\+|git://|\.git#|type: git|^\w[\w.-]*/[\w.-]+(#.*)?$")


class NpmConfig(Step, frozen=True, kw_only=True):
    """Options for the Node steps that follow. Replaces an earlier `!NpmConfig`."""

    layer: ClassVar[bool] = False

    npm_exe: str = "npm"
    install_node: bool = True

    def build(self, guest: BuildRoot) -> None:
        guest.state.tools["npm"] = {"npm_exe": self.npm_exe, "install_node": self.install_node}


class NpmInstall(Step, frozen=True):
    """Install packages globally, with their programs on PATH."""

    content: ClassVar[str] = "packages"

    packages: Annotated[tuple[str, ...], Length(1)]

    def counts(self, files: ProjectFiles) -> CacheInputs:
        paths = filter(None, map(local_package, self.packages))
        return {"packages": self.packages, "local": [content_fields(files, package_files(files, p)) for p in paths]}

    def fetch(self, fetcher: Fetcher) -> Any:
        return start_relay()

    def build(self, guest: BuildRoot) -> None:
        npm, environ = _prepare(guest, "\n".join(self.packages))
        prefix = _install_globally(guest, npm, self.packages, environ)
        move_into_image(guest, prefix, PREFIX, {"lib/node_modules": MODULES, "bin": f"{MODULES}/.bin"})


class NpmDependencies(Step, frozen=True, kw_only=True):
    """Install what a package.json and its workspaces need, exactly as the lock file of npm, pnpm or yarn says."""

    file: ProjectPath = "package.json"
    dev: bool = True
    editable: bool = True
    files: tuple[ProjectPath, ...] = ()

    def counts(self, files: ProjectFiles) -> CacheInputs:
        found = self._project(files).selected
        fields = [[one.place, *rest] for one, (_, *rest) in zip(found, content_fields(files, found), strict=True)]
        return {"file": self.file, "dev": self.dev, "editable": self.editable, "files": fields}

    def fetch(self, fetcher: Fetcher) -> Any:
        return start_relay()

    def build(self, guest: BuildRoot) -> None:
        """Install in a copy of the input files, mounted at /work, and move the modules into the image."""
        project = self._project(guest.files)
        (copy := guest.own_directory(guest.cache("npm").parent) / "project").mkdir()
        copy_inputs(guest.files, project.selected, copy)
        (manifest := copy / project.directory / "package.json").unlink(missing_ok=True)
        manifest.write_text(guest.files.text(self.file))  # `file` may have another name
        check_unchanged(self, guest)
        npm, environ = _prepare(guest, project.sources)
        guest.lend(copy, "/work", writable=True)
        if project.manager.name == "npm":
            words = [*npm, "ci" if project.manager.lock else "install", *QUIETLY, *["--omit=dev"] * (not self.dev)]
        else:
            _install_globally(guest, npm, [project.manager.package], environ)
            words, more = _install_command(project.manager, guest.settings.npm_registry, dev=self.dev)
            environ |= {**more, "PATH": f"{PREFIX}/bin:{guest.environment()['PATH']}"}
        guest.run(words, environ=environ, directory=f"/work/{project.directory}")

        private = [path for one in project.workspaces if has_entries(copy, path := f"{one}/node_modules")]
        moves = {directory: f"{PACKAGES}/{directory}" for directory in (*project.copied, *private)}
        move_into_image(guest, copy, "/work", {os.path.normpath(f"{project.directory}/node_modules"): MODULES, **moves})
        if private:
            guest.state.tools["mounts"] = guest.state.mounts | {f"/work/{path}": moves[path] for path in private}

    def _project(self, files: ProjectFiles) -> NodeProject:
        return NodeProject(files, self.file, editable=self.editable, extra=self.files)


def _prepare(guest: BuildRoot, sources: str) -> tuple[list[str], dict[str, str]]:
    """Install Node, npm and, if the dependencies need it, git. Returns npm's command and environment."""
    config = NpmConfig(**guest.state.tools.get("npm", {}))
    has_own_node = all((guest.which(name) or "/usr/bin/").rpartition("/")[0] != "/usr/bin" for name in ("node", "npm"))
    kept = ["nodejs"] if config.install_node and not has_own_node else []
    needed = ["npm", "ca-certificates"] if config.npm_exe == "npm" and not has_own_node else []
    if (mentions_ssh(sources) or _USES_GIT.search(sources)) and not guest.which("git"):
        needed += ["git", "ca-certificates"]
    if kept or needed:
        install_packages(guest, kept, for_build=needed)
    guest.lend(guest.cache("npm"), CACHE, writable=True)
    registry = guest.settings.npm_registry
    environ = {"HUSKY": "0", **(guest.fetch() if mentions_ssh(sources) else {})}  # git hooks are not for images
    return [config.npm_exe, *([f"--registry={registry}"] if registry else [])], environ


def _install_globally(guest: BuildRoot, npm: list[str], packages: Sequence[str], environ: dict[str, str]) -> Path:
    """Install below a temporary prefix, where nothing collides with the distribution's files, and return it."""
    (prefix := guest.own_directory(guest.cache("npm").parent) / "prefix").mkdir()
    guest.lend(prefix, PREFIX, writable=True)
    options = ["--global", f"--prefix={PREFIX}", "--install-links", *QUIETLY]
    # npm looks for its global config below the prefix.
    options += ["--globalconfig=/usr/etc/npmrc"] * bool(guest.read_text("/usr/etc/npmrc"))
    guest.run([*npm, "install", *options, "--", *packages], environ=environ)
    return prefix


def _install_command(manager: PackageManager, registry: str | None, *, dev: bool) -> tuple[list[str], dict[str, str]]:
    """Return the command and environment with which pnpm or yarn produces a plain `node_modules` tree."""
    if manager.name == "berry":
        environ = {
            "YARN_NODE_LINKER": "node-modules",
            "YARN_GLOBAL_FOLDER": f"{CACHE}/berry",
            "YARN_ENABLE_TELEMETRY": "0",
            "YARN_ENABLE_IMMUTABLE_INSTALLS": "1" if manager.lock else "0",
        }
        environ |= {f"YARN_{name}": url for name, url in BuildRoot.proxies().items() if name.startswith("HTTP")}
        if registry:
            environ |= {
                "YARN_NPM_REGISTRY_SERVER": registry,
                "YARN_UNSAFE_HTTP_WHITELIST": urlsplit(registry).hostname or "",
            }
        return ["yarn", *(["install"] if dev else ["workspaces", "focus", "--all", "--production"])], environ
    words = [manager.name, "install", *["--frozen-lockfile"] * bool(manager.lock), *["--production"] * (not dev)]
    words += [f"--registry={registry}"] if registry else []
    if manager.name == "pnpm":
        return [
            *words,
            f"--store-dir={CACHE}/pnpm",
            "--config.node-linker=hoisted",
            "--config.update-notifier=false",
        ], {}
    return [*words, "--non-interactive", f"--cache-folder={CACHE}/yarn", f"--mutex=file:{CACHE}/yarn.lock"], {}
