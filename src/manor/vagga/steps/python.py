"""Python packages: `!PipConfig`, `!Py3Install`, `!Py3Requirements`; by uv or pip, neither of which stays."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Literal

from manor.config.units import Length
from manor.kernel import rooted_paths
from manor.vagga.errors import ConfigurationError, PreparationError, StepFailed
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.file_selection import parse_rules
from manor.vagga.inputs.path_rules import ProjectPath
from manor.vagga.steps.packages import install_packages
from manor.vagga.steps.step import CacheInputs, Step, content_fields

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

UV: Final = "/run/vagga/uv"
UV_CACHE: Final = "/run/vagga/uv-cache"
PIP_CACHE: Final = "/run/vagga/pip-cache"
PIP: Final = "/tmp/pip"  # of the image, so that later steps find it; emptied at the end
REQUIREMENTS: Final = "/run/vagga/requirements.txt"
DESCRIPTIONS: Final = ("/pyproject.toml", "/setup.cfg", "/setup.py")
COMPILER: Final = ("build-essential", "python3-dev")
_NESTED: Final = re.compile(r"(?:-r|-c|--requirement|--constraint)(?:\s+|=|(?<=-[rc]))\s*(\S+)$")


class PipConfig(Step, frozen=True, kw_only=True):
    """How the Python steps that follow install; replaces an earlier one."""

    layer: ClassVar[bool] = False

    installer: Literal["uv", "pip"] = "uv"
    dependencies: bool = True
    index_urls: tuple[str, ...] = ()
    find_links: tuple[str, ...] = ()
    allow_pre_releases: bool = False
    python_exe: str | None = None

    def build(self, guest: BuildRoot) -> None:
        guest.state.tools["pip"] = {name: getattr(self, name) for name in self.__struct_fields__}


class Py3Install(Step, frozen=True):
    """Requirements, for all users."""

    content: ClassVar[str] = "requirements"

    requirements: Annotated[tuple[str, ...], Length(1)]

    def counts(self, files: ProjectFiles) -> CacheInputs:
        return {"requirements": self.requirements, "local": _local(self.requirements, files)}

    def build(self, guest: BuildRoot) -> None:
        _install(guest, self.requirements)


class Py3Requirements(Step, frozen=True):
    """What a requirements file lists. Its lines count, not its comments; and files that it names."""

    content: ClassVar[str] = "file"

    file: ProjectPath = "requirements.txt"

    def counts(self, files: ProjectFiles) -> CacheInputs:
        lines = expanded_lines(self.file, files)
        return {"lines": lines, "local": _local(lines, files)}

    def build(self, guest: BuildRoot) -> None:
        _install(guest, guest.counted["lines"])


def expanded_lines(file: str, files: ProjectFiles, above: tuple[str, ...] = ()) -> list[str]:
    """Stripped lines without empty ones and comments; `-r FILE` and `-c FILE` expanded in their place."""
    if file in above:
        raise ConfigurationError(f"requirements files name each other in a circle: {' -> '.join([*above, file])}")
    lines: list[str] = []
    for raw in files.text(file).splitlines():
        line = re.sub(r"(^|\s)#.*", "", raw).strip()
        nested = _NESTED.match(line)
        if nested is None or "://" in nested[1]:
            lines += [line] if line else []
        else:
            inner = os.path.normpath(os.path.join(os.path.dirname(file), nested[1]))
            if inner.startswith(("../", "/")):
                raise ConfigurationError(f"{file}: `{line}` leads out of the project; keep the file in it")
            lines += expanded_lines(inner, files, (*above, file))
    return lines


def _local(requirements: Sequence[str], files: ProjectFiles) -> list[Any]:
    """The content of every requirement that is a path in the project, such as `./lib` or `-e ./lib`."""
    found: list[Any] = []
    for requirement in requirements:
        path = re.sub(r"^(-e|--editable)[\s=]*|^file:", "", requirement).split(";")[0].split("[")[0].strip()
        if path == "." or path.startswith("./"):
            # Of the whole project, used where it lies, all that it does would count.
            rules = DESCRIPTIONS if path == "." and requirement.startswith("-") else ()
            chosen = files.select(os.path.normpath(path), parse_rules(rules, with_defaults=True))
            found.append([path, content_fields(files, chosen)])
    return found


def _install(guest: BuildRoot, requirements: Sequence[str]) -> None:
    """At first without a compiler, which most packages do not need and which costs more than all of them."""
    config = PipConfig(**guest.state.tools.get("pip", {}))
    needed = [program for sign, program in (("git+", "git"), ("hg+", "mercurial")) if sign in "\n".join(requirements)]
    needed += ["ca-certificates"] if needed else []
    if config.python_exe is None:
        install_packages(guest, ["python3"], for_build=needed)
    elif needed:
        install_packages(guest, (), for_build=needed)
    python = _located(guest, config.python_exe or "python3")
    own = guest.own_directory(guest.cache("uv").parent)
    (own / "requirements.txt").write_text("".join(f"{line}\n" for line in requirements))
    guest.lend(own / "requirements.txt", REQUIREMENTS)
    guest.lend(_find_uv(), UV)
    guest.lend(guest.cache("uv"), UV_CACHE, writable=True)
    by_installer = _by_uv if config.installer == "uv" else _by_pip
    try:
        by_installer(guest, config, python)
    except StepFailed:
        if config.python_exe is not None or "build-essential" in guest.state.build_dependencies:
            raise
        guest.tell("once more, with a compiler and headers")
        install_packages(guest, (), for_build=COMPILER)
        by_installer(guest, config, python)
    if python not in guest.state.pythons:
        guest.state.pythons.append(python)


def _by_uv(guest: BuildRoot, config: PipConfig, python: str) -> None:
    options = ["--no-deps"] * (not config.dependencies) + ["--prerelease=allow"] * config.allow_pre_releases
    indexes = _indexes(guest, config, uv=True)
    _uv(guest, python, [*options, "--compile-bytecode", "--reinstall", *indexes, "-r", REQUIREMENTS])


def _uv(guest: BuildRoot, python: str, words: Sequence[str]) -> None:
    guest.run(
        [UV, "pip", "install", "--python", python, "--break-system-packages", "--no-progress", *words],
        environ={"UV_CACHE_DIR": UV_CACHE, "UV_LINK_MODE": "copy", "UV_NO_CONFIG": "1", "UV_PYTHON_DOWNLOADS": "never"},
    )


def _by_pip(guest: BuildRoot, config: PipConfig, python: str) -> None:
    """The newest pip that admits this interpreter, brought by uv."""
    if not (guest.root / PIP.lstrip("/") / "pip").is_dir():
        _uv(guest, python, ["--target", PIP, *_indexes(guest, config, uv=True), "pip", "setuptools", "wheel"])
    guest.lend(guest.cache("pip"), PIP_CACHE, writable=True)
    options = ["--no-deps"] * (not config.dependencies) + ["--pre"] * config.allow_pre_releases
    guest.run(
        [python, "-m", "pip", "install", "--ignore-installed", "--break-system-packages", "--root-user-action=ignore",
         "--disable-pip-version-check", "--no-input", "--cache-dir", PIP_CACHE, *options,
         *_indexes(guest, config, uv=False), "-r", REQUIREMENTS],
        environ={"PYTHONPATH": PIP},
    )  # fmt: skip


def _indexes(guest: BuildRoot, config: PipConfig, *, uv: bool) -> list[str]:
    """The first index is the main one; with uv as with pip all are asked for the best version."""
    urls = config.index_urls or ((guest.settings.pypi_index,) if guest.settings.pypi_index else ())
    options = [word for url in urls[:1] for word in ("--index-url", url)]
    options += [word for url in urls[1:] for word in ("--extra-index-url", url)]
    options += [word for link in config.find_links for word in ("--find-links", link)]
    return [*options, "--index-strategy=unsafe-best-match"] if uv and len(urls) > 1 else options


def _located(guest: BuildRoot, python: str) -> str:
    """The interpreter with its directory: uv takes a bare `python3` for a wish to have some Python 3."""
    for directory in guest.environment()["PATH"].split(":") if "/" not in python else ():
        try:
            rooted_paths.stat_inside(guest.root, f"{directory}/{python}")
            return f"{directory}/{python}"
        except OSError:
            continue
    if "/" not in python:
        raise PreparationError(f"`{python}` was not found in PATH; install it, or name another with `python-exe`")
    return python


def _find_uv() -> Path:
    """It comes with us; else it is the user's own."""
    beside = Path(sys.executable).with_name("uv")
    found = str(beside) if beside.exists() else shutil.which("uv")
    if found is None:
        raise PreparationError("`uv` was not found; install it, for instance by `pip install uv`")
    return Path(os.path.realpath(found))


def installed_packages(root: Path) -> str:
    """What `pip freeze` would say, read from the metadata that every installer leaves."""
    found = set()
    for pattern in ("usr/local/lib/python3*/*-packages", "usr/lib/python3*/site-packages"):
        for directory in root.glob(f"{pattern}/*.dist-info"):
            name, _, version = directory.name.removesuffix(".dist-info").rpartition("-")
            found.add(f"{name}=={version}\n")
    return "".join(sorted(found))
