"""Python packages: `!PipConfig`, `!Py3Install`, `!Py3Requirements`. The installer does not stay in the image."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Literal

from manor.config.units import Length
from manor.host.kernel import rooted_paths
from manor.vagga.errors import PreparationError, StepFailed
from manor.vagga.inputs.downloads import Fetcher
from manor.vagga.inputs.file_digests import TEXT_BYTES_MAX, ProjectFiles
from manor.vagga.inputs.git_ssh_relay import mentions_ssh, start_relay
from manor.vagga.inputs.manifests import strings, table, tables
from manor.vagga.inputs.path_rules import ProjectPath, normal
from manor.vagga.inputs.python_project import LOCK_FILES, NESTED, PythonInputs, local_path
from manor.vagga.steps.files import InputChanged, check_unchanged, copy_inputs
from manor.vagga.steps.installer_errors import is_build_failure
from manor.vagga.steps.packages import distribution, install_packages
from manor.vagga.steps.step import CacheInputs, Problems, Step, content_fields
from manor.vagga.steps.uv import UV_ENVIRON, mount_uv

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

PIP_CACHE: Final = "/run/vagga/pip-cache"
PIP: Final = "/tmp/pip"  # in the image, so that later steps find it; /tmp is emptied at the end
REQUIREMENTS: Final = "/run/vagga/requirements.txt"
EXPORT: Final = "/run/vagga/export"
POETRY: Final = ("--from=poetry>=2,<3", "--with=poetry-plugin-export>=1.9,<2", "poetry")
COMPILER: Final = ("build-essential", "python3-dev")
ALPINE_COMPILER: Final = ("build-base", "python3-dev", "linux-headers")


class PipConfig(Step, frozen=True, kw_only=True):
    """Options for the Python steps that follow. Replaces an earlier `!PipConfig`."""

    layer: ClassVar[bool] = False

    installer: Literal["uv", "pip"] = "uv"
    dependencies: bool = True
    index_urls: tuple[str, ...] = ()
    find_links: tuple[str, ...] = ()
    allow_pre_releases: bool = False
    python_exe: str | None = None

    def counts(self, files: ProjectFiles) -> CacheInputs:
        inputs = PythonInputs(files)
        for location in (*self.find_links, *self.index_urls):
            inputs.add_links(location)
        return super().counts(files) | (_cache_inputs(inputs, files) if inputs.local else {})

    def build(self, guest: BuildRoot) -> None:
        guest.state.tools["pip"] = {name: getattr(self, name) for name in self.__struct_fields__}
        if local := guest.counted.get("local"):  # the state is part of the following layers' cache keys
            guest.state.tools["pip-links"] = {"digest": _digest(repr(local))}


class Py3Install(Step, frozen=True):
    """Install requirements system-wide. Each is a line in the syntax of requirements.txt."""

    content: ClassVar[str] = "requirements"

    requirements: Annotated[tuple[str, ...], Length(1)]

    def counts(self, files: ProjectFiles) -> CacheInputs:
        inputs = self._inputs(files)
        nested = {"lines": inputs.lines} if inputs.paths else {}
        return {"requirements": self.requirements, **nested, **_cache_inputs(inputs, files)}

    def fetch(self, fetcher: Fetcher) -> Any:
        return start_relay()

    def build(self, guest: BuildRoot) -> None:
        installer = _Installer(self, guest, self._inputs(guest.files))
        installer.install(installer.lend_requirements([*map(_anchored, self.requirements)]))

    def _inputs(self, files: ProjectFiles) -> PythonInputs:
        inputs = PythonInputs(files)
        inputs.add_lines(self.requirements, ("!Py3Install",))
        return inputs


class Py3Requirements(Step, frozen=True):
    """Install from a requirements file, a pyproject.toml (by the lock file beside it, if any) or a lock file."""

    content: ClassVar[str] = "file"
    content_or_mapping: ClassVar[bool] = True

    file: ProjectPath = "requirements.txt"
    extras: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    dev: bool = True
    editable: bool = True

    def __problems__(self) -> Problems:
        if not self._is_toml and (self.extras or self.groups or not self.dev or not self.editable):
            yield (), "`extras`, `groups`, `dev` and `editable` need a pyproject.toml or a lock file; remove them"

    def counts(self, files: ProjectFiles) -> CacheInputs:
        inputs = self._inputs(files)
        return (super().counts(files) if self._is_toml else {"lines": inputs.lines}) | _cache_inputs(inputs, files)

    def fetch(self, fetcher: Fetcher) -> Any:
        return start_relay()

    def build(self, guest: BuildRoot) -> None:
        inputs = self._inputs(guest.files)
        if not self._is_toml:
            _Installer(self, guest, inputs).install(["-r", f"/work/{self.file}"])
            return
        directory, name = os.path.split(self._source(guest.files))
        installer = _Installer(self, guest, inputs, project=f"/work/{directory}")
        selection = [*(f"--extra={one}" for one in self.extras), *(f"--group={one}" for one in self.groups)]
        copies = ["--no-editable"] * (not self.editable)
        if name.startswith("pylock."):
            installer.install(["-r", name, *selection, *copies])
            return
        pyproject = inputs.read_toml(os.path.join(directory, "pyproject.toml"))
        itself = ["-e ."] if _is_package(pyproject, directory, guest.files) else []
        if name == "uv.lock":
            words = ["--locked", "--all-packages", "--quiet", *selection, *["--no-default-groups"] * (not self.dev)]
            lines = installer.export(["export", *words, "--output-file"])
            lines += _private_indexes(pyproject)
        elif name == "poetry.lock":
            groups = ",".join(["main", *self.groups, *(_poetry_groups(pyproject) if self.dev else ())])
            words = ["export", f"--only={groups}", *(f"--extras={one}" for one in self.extras), "--output"]
            lines = installer.export(["tool", "run", *installer.indexes, *POETRY, *words]) + itself
        else:
            selection += ["--group=dev"] * (self.dev and "dev" in table(pyproject, "dependency-groups"))
            installer.install(["-r", name, *selection, *copies, *["--editable=."] * bool(itself)])
            return
        # Versions and hashes are pinned, so it does not matter which index has a package.
        installer.install([*installer.lend_requirements(lines), "--no-deps", *copies], any_index=True)

    @property
    def _is_toml(self) -> bool:
        return re.fullmatch(r"(uv|poetry)\.lock|(pyproject|pylock(\.[^.]+)?)\.toml", Path(self.file).name) is not None

    def _source(self, files: ProjectFiles) -> str:
        directory, name = os.path.split(self.file)
        locks = [os.path.join(directory, lock) for lock in LOCK_FILES if name == "pyproject.toml"]
        return next(filter(files.exists, locks), self.file)

    def _inputs(self, files: ProjectFiles) -> PythonInputs:
        inputs = PythonInputs(files)
        if self._is_toml:
            inputs.add_project(self._source(files), editable=self.editable)
        else:
            inputs.add_requirements(self.file)
        return inputs


class _Installer:
    """Prepares the image for one Python step and runs its installer.

    `project` is the directory of a pyproject.toml or lock file. uv always installs those, and applies `[tool.uv]`.
    """

    def __init__(self, step: Step, guest: BuildRoot, inputs: PythonInputs, project: str | None = None) -> None:
        self._guest, self._project, self._read = guest, project, [*inputs.paths, *inputs.documents]
        self._config = config = PipConfig(**guest.state.tools.get("pip", {}))
        self.indexes = _indexes(guest, config)
        text = "\n".join([*inputs.lines, *inputs.constraints, *inputs.documents.values(), *inputs.metadata])
        patterns = {"git": r"git\+|\bgit ?=|type = \"git\"", "mercurial": r"hg\+"}
        needed = [package for package, pattern in patterns.items() if re.search(pattern, text)]
        if config.python_exe is None and re.search("setuptools.scm|hatch-vcs", "".join(inputs.metadata)):
            needed.append("git")  # a local package takes its version from git
        needed += ["ca-certificates"] if needed else []
        if needed or config.python_exe is None:
            install_packages(guest, [] if config.python_exe else ["python3"], for_build=needed)
        name = config.python_exe or "python3"
        if (python := name if "/" in name else guest.which(name)) is None:  # to uv a bare `python3` means any version
            raise PreparationError(f"`{name}` was not found in PATH; install it, or name another with `python-exe`")
        self._python = python
        self._uv = mount_uv(guest)
        self._environ = {**UV_ENVIRON, "UV_PYTHON": python, **({} if project else {"UV_NO_CONFIG": "1"})}
        self._environ |= guest.fetch() if mentions_ssh(text) else {}
        self._scratch = guest.own_directory(guest.cache("uv").parent)
        if inputs.copied:
            self._lend_copies(inputs)
        check_unchanged(step, guest)

    def _lend_copies(self, inputs: PythonInputs) -> None:
        """Build local packages in copies: a stale `build/` would be installed, and a new one would litter /work."""
        guest, copy = self._guest, self._scratch / "project"
        copy.mkdir()
        copy_inputs(guest.files, {one.place: one for found in inputs.local.values() for one in found}.values(), copy)
        for place in sorted({found[0].place for found in inputs.copied}):
            guest.lend(copy / place, normal(f"/work/{place}"), writable=True)

    def lend_requirements(self, lines: Sequence[str]) -> list[str]:
        """Write a requirements file, and return the options that install it."""
        (self._scratch / "requirements.txt").write_text("".join(f"{line}\n" for line in lines))
        self._guest.lend(self._scratch / "requirements.txt", REQUIREMENTS)
        return ["-r", REQUIREMENTS]

    def export(self, words: Sequence[str]) -> list[str]:
        """Run a uv command whose last option takes the requirements file to write, and return that file's lines."""
        (output := self._scratch / "export").mkdir()
        self._guest.lend(output, EXPORT, writable=True)
        self._run([*self._uv, *words, f"{EXPORT}/requirements.txt"])
        return rooted_paths.read_inside(output, "requirements.txt", TEXT_BYTES_MAX).decode().splitlines()

    def install(self, words: Sequence[str], *, any_index: bool = False) -> None:
        """Try without a compiler first: most packages need none, and it is larger than all of them."""
        guest, config = self._guest, self._config
        if any_index or len(config.index_urls) > 1:
            self._environ["UV_INDEX_STRATEGY"] = "unsafe-best-match"  # as pip does
        options = [*["--no-deps"] * (not config.dependencies and "--no-deps" not in words), *self.indexes, *words]
        attempt = self._with_uv if config.installer == "uv" or self._project else self._with_pip
        try:
            attempt(options)
        except StepFailed as error:
            if config.python_exe or not is_build_failure(error.output):
                raise
            compiler = ALPINE_COMPILER if distribution(guest).name == "alpine" else COMPILER
            if set(compiler) <= {*guest.state.build_dependencies, *guest.state.requested}:
                raise
            guest.tell("retrying with a compiler and Python's headers")
            install_packages(guest, (), for_build=compiler)
            attempt(options)
        now = ProjectFiles(guest.files.root)
        if changed := [path for path in self._read if now.text(path) != guest.files.text(path)]:
            raise InputChanged(f"`{changed[0]}` keeps changing during the build; run it again when it is stable")
        if self._python not in guest.state.pythons:
            guest.state.pythons.append(self._python)

    def _with_uv(self, options: Sequence[str]) -> None:
        pre = ["--prerelease=allow"] * self._config.allow_pre_releases
        self._uv_install([*pre, "--compile-bytecode", "--reinstall", *options])

    def _with_pip(self, options: Sequence[str]) -> None:
        """Use the newest pip that supports this interpreter, installed by uv."""
        guest = self._guest
        if "pip" not in guest.list_directory(PIP):
            self._uv_install(["--target", PIP, *self.indexes, "pip", "setuptools", "wheel"])
        guest.lend(guest.cache("pip"), PIP_CACHE, writable=True)
        self._run(
            [self._python, "-m", "pip", "install", "--ignore-installed", "--break-system-packages",
             "--root-user-action=ignore", "--disable-pip-version-check", "--no-input", "--cache-dir", PIP_CACHE,
             *["--pre"] * self._config.allow_pre_releases, *options],
            PYTHONPATH=PIP,
        )  # fmt: skip

    def _uv_install(self, options: Sequence[str]) -> None:
        self._run([*self._uv, "pip", "install", "--python", self._python, "--break-system-packages", *options])

    def _run(self, words: Sequence[str], **environ: str) -> None:
        self._guest.run(words, environ=self._environ | environ, directory=self._project or "/work")


def _cache_inputs(inputs: PythonInputs, files: ProjectFiles) -> CacheInputs:
    optional = {
        "constraints": inputs.constraints,
        "files": [[p, _digest(text)] for p, text in inputs.documents.items()],
    }
    local = [[path, content_fields(files, found)] for path, found in inputs.local.items()]
    return {"local": local, **{key: value for key, value in optional.items() if value}}


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _anchored(line: str) -> str:
    """Make `-r FILE` and `-c FILE` relative to the project, not to the generated requirements file."""
    nested = NESTED.fullmatch(line.strip())
    return f"{nested[1]} /work/{path}" if nested and (path := local_path(nested[3], "")) else line


def _is_package(pyproject: dict[str, Any], directory: str, files: ProjectFiles) -> bool:
    """Whether the project itself is installed. `poetry init` declares a build system also for mere applications."""
    poetry = table(pyproject, "tool", "poetry")
    if poetry.get("package-mode") is False or table(pyproject, "tool", "uv").get("package") is False:
        return False
    if "poetry" in str(table(pyproject, "build-system").get("build-backend")) and "packages" not in poetry:
        module = re.sub(r"\W+", "_", str(table(pyproject, "project").get("name") or poetry.get("name")).lower())
        places = (module, f"{module}.py", f"src/{module}", f"src/{module}.py")
        return any(files.exists(os.path.join(directory, place)) for place in places)
    return "build-system" in pyproject


def _poetry_groups(pyproject: dict[str, Any]) -> list[str]:
    """Return the groups that `poetry install` installs by default."""
    poetry = table(pyproject, "tool", "poetry")
    names = {*table(poetry, "group"), *table(pyproject, "dependency-groups"), *["dev"] * ("dev-dependencies" in poetry)}
    return sorted(name for name in names if not table(poetry, "group", name).get("optional"))


def _private_indexes(pyproject: dict[str, Any]) -> list[str]:
    """An exported uv.lock does not say which index a package is from, so offer the explicit ones to all."""
    explicit = [
        index.get("url") for index in tables(table(pyproject, "tool", "uv").get("index")) if index.get("explicit")
    ]
    return [f"--extra-index-url {url}" for url in strings(explicit)]


def _indexes(guest: BuildRoot, config: PipConfig) -> list[str]:
    """Return the index options, which are the same for uv and pip. The first index is the main one."""
    urls = config.index_urls or ((guest.settings.pypi_index,) if guest.settings.pypi_index else ())
    options = [word for url in urls[:1] for word in ("--index-url", url)]
    options += [word for url in urls[1:] for word in ("--extra-index-url", url)]
    return options + [word for link in config.find_links for word in ("--find-links", link)]


def installed_packages(root: Path) -> str:
    """List the installed packages in the format of `pip freeze`."""
    found = set()
    for pattern in ("usr/local/lib/python3*/*-packages", "usr/lib/python3*/site-packages"):
        for directory in root.glob(f"{pattern}/*.dist-info"):
            name, _, version = directory.name.removesuffix(".dist-info").rpartition("-")
            found.add(f"{name}=={version}\n")
    return "".join(sorted(found))
