"""Assemble the Debian package: a virtual environment in /usr/lib/manor, plus the files of packaging/root."""

from __future__ import annotations

import contextlib
import fcntl
import gzip
import os
import pickle
import re
import shutil
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator, Mapping
from email.utils import formatdate
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec
from uv import find_uv_bin

from manor.deploy.packaging import bytecode, manuals, sources
from manor.deploy.packaging.archive import MTIME, File, Layer, pack_deb, pack_layer
from manor.deploy.packaging.sources import PACKAGE, SHARE
from manor.deploy.packaging.targets import (
    MACHINES,
    THIS_PYTHON,
    BuildFailed,
    Target,
    compile_init,
    local_architecture,
    local_target,
)
from manor.host.kernel.files import write_whole
from manor.model.protocol import PROTOCOL, PROTOCOL_FILE
from manor.model.protocol_1 import FEATURES_FILE, FEATURES_TEXT

BUILT: Final = SHARE / "dist" if sources.IS_CHECKOUT else sources.cache_directory() / "dist"
TEMPLATES: Final = SHARE / "packaging"
HOME: Final = "usr/lib/manor"
MAINTAINER: Final = "The manor developers <manor@example.org>"
# Tests, C sources, scripts, and unused variants: zstandard for cffi, lupa for other versions of Lua.
EXCLUDED: Final = re.compile(
    r"(^|/)(tests?|testing|sboms)/|\.(pyi|pyx|pxd|h|c|a)$|/RECORD$|^bin/|^zstandard/_cffi|^lupa/lua(?!54)\w+\."
)
LAUNCHER: Final = """\
#!/{home}/bin/python3 -I
import sys
from manor.host.kernel.startup import importing, preload_msgspec
with importing():
    preload_msgspec()
    from {module} import {function}
sys.exit({function}())
"""
MODES: Final = {"etc/sudoers.d/manor": 0o440, "etc/sudoers.d/manor-call": 0o440}
LAYER_FORMAT: Final = 3  # part of the cache key: raise it when the dependency layer is laid out differently
UNUSED_LAYER_KEPT_S: Final = 30 * 86_400

PLATFORM: Final = "manylinux_2_36"  # the glibc of Debian 12, the oldest supported system


def package_path(target: Target, version: str, directory: Path = BUILT) -> Path:
    """Packages for other targets than this machine go into subdirectories, because their names may be equal."""
    return directory / ("" if target == local_target() else str(target)) / f"manor_{version}_{target.architecture}.deb"


def build_package(target: Target | None = None, version: str | None = None, directory: Path = BUILT) -> Path:
    """Build the package unless it exists, replacing older builds. Raises BuildFailed."""
    target, version = target or local_target(), version or sources.package_version()
    path = package_path(target, version, directory)
    try:
        with _locked(path.parent):
            if not path.exists():
                write_whole(path, _assemble(target, version), durable=True)
                for old in set(path.parent.glob(f"manor_*_{target.architecture}.deb")) - {path}:
                    old.unlink()
    except OSError as error:
        raise BuildFailed(f"cannot build the package: {error.filename or path}: {error.strerror}") from error
    return path


def apparmor_profile(commands: Path) -> str:
    """Return the profile that lets `vagga` and `manor` in a directory create user namespaces and containers."""
    literal = re.sub(r'[][{}*?^"\\]', r"\\\g<0>", str(commands))
    suffix = blake2b(os.fsencode(commands), digest_size=4).hexdigest()  # one profile per installation
    snaps = "  /usr/bin/snap pux,  # a snap, such as Docker's, runs only under its own profile\n"
    return "abi <abi/4.0>,\n\n" + _inherited_profile(f"manor-{suffix}", f"{literal}/{{vagga,manor}}", snaps)


def _node_profiles() -> str:
    """Builds start from vagga, and every container of lithos from manor-init, whichever program launches it."""
    init = f"/{HOME}/lib/python3.*/site-packages/manor/{sources.INIT}"
    return f"{apparmor_profile(Path('/', HOME, 'bin'))}\n{_inherited_profile('manor-containers', init)}"


def _inherited_profile(name: str, programs: str, rules: str = "") -> str:
    return _render(TEMPLATES / "apparmor.in", {"NAME": name, "PROGRAMS": programs, "RULES": rules}).content.decode()


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    directory.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _assemble(target: Target, version: str) -> bytes:
    if not (PACKAGE / "http/pages/index.html").exists():
        remedy = f"run `make web` in {SHARE}" if sources.IS_CHECKOUT else "install manor without MANOR_CLIENT_ONLY"
        raise BuildFailed(f"the web UI is not built; {remedy}")
    files = _manor_files(target) | _commands(target) | _system_files() | _documentation(version)
    dependencies = _dependency_layer(target)
    # Reproducible, but different for each version: browsers revalidate the web UI by modification time and size.
    mtime = max(sources.commit_time(), MTIME) - zlib.crc32(version.encode()) % 86_400
    own = pack_layer(_with_bytecode(files, target, mtime), dependencies.directories, mtime)
    fields = {
        "VERSION": version,
        "ARCHITECTURE": target.architecture,
        "MAINTAINER": MAINTAINER,
        "SIZE": str((dependencies.size_bytes + own.size_bytes) // 1024),
        "PYTHON": target.python,
        "NEXT_PYTHON": f"3.{int(target.python.partition('.')[2]) + 1}",
        "HAS_BYTECODE": "true" if _find_python(target) else "false",
    }
    control = {path.name: _render(path, fields) for path in sources.walk(TEMPLATES / "control")}
    control["conffiles"] = File("".join(f"/{name}\n" for name in sorted(files) if name.startswith("etc/")).encode())
    control["md5sums"] = File((dependencies.md5sums + own.md5sums).encode())
    return pack_deb(control, [dependencies, own])


def _render(template: Path, fields: Mapping[str, str]) -> File:
    text = re.sub(r"@([A-Z_]+)@", lambda found: fields[found[1]], template.read_text())
    return File(text.encode(), 0o755 if text.startswith("#!") else 0o644)


def _read(path: Path) -> File:
    return File(path.read_bytes(), 0o755 if path.stat().st_mode & 0o100 else 0o644)


def _site_packages(target: Target) -> str:
    return f"{HOME}/lib/python{target.python}/site-packages"


def _manor_files(target: Target) -> dict[str, File]:
    files = {name: _read(path) for name, path in sources.source_files().items()}
    files |= {name: File(text.encode()) for name, text in sources.commit_files().items()}
    with tempfile.TemporaryDirectory(prefix="manor-init-") as directory:
        init = PACKAGE / sources.shipped_init(MACHINES[target.architecture])
        if not (init.exists() or sources.IS_CHECKOUT) and target.architecture == local_architecture():
            init = PACKAGE / sources.INIT  # this manor is a node package
        if not init.exists():
            init = Path(directory) / init.name
            compile_init(target.architecture, init)
        files[sources.INIT] = File(init.read_bytes(), 0o755)
    return {f"{_site_packages(target)}/manor/{name}": file for name, file in files.items()}


def _commands(target: Target) -> dict[str, File]:
    """Return what `python -m venv` and pip would create, and the links in /usr/bin."""
    config = f"home = /usr/bin\ninclude-system-site-packages = false\nversion = {target.python}\n"
    files = {
        f"{HOME}/pyvenv.cfg": File(config.encode()),
        PROTOCOL_FILE.removeprefix("/"): File(f"{PROTOCOL}\n".encode()),
        FEATURES_FILE.removeprefix("/"): File(FEATURES_TEXT.encode()),
        f"{HOME}/bin/python3": File(mode=0o777, link=f"/usr/bin/python{target.python}"),
    }
    for name, entry in sources.entry_points().items():
        module, _, function = entry.partition(":")
        text = LAUNCHER.format(home=HOME, module=module, function=function)
        files[f"{HOME}/bin/{name}"] = File(text.encode(), 0o755)
        files[f"usr/bin/{name}"] = File(mode=0o777, link=f"../lib/manor/bin/{name}")
    paths = {"HOME": f"/{HOME}", "PACKAGES": f"/{_site_packages(target)}"}
    return files | {f"{HOME}/bin/vagga": _render(TEMPLATES / "vagga.in", paths)}


def _system_files() -> dict[str, File]:
    files = {name: File(content) for name, content in manuals.generate().items()}
    for path in sources.walk(TEMPLATES / "root"):  # its completions replace the generated ones
        name, file = str(path.relative_to(TEMPLATES / "root")), _read(path)
        files[name] = file._replace(mode=MODES.get(name, file.mode))
    return files | {"usr/share/manor/apparmor": File(_node_profiles().encode())}


def _documentation(version: str) -> dict[str, File]:
    date = formatdate(max(sources.commit_time(), MTIME)).replace("-0000", "+0000")
    changes = f"manor ({version}) unstable; urgency=medium\n\n  * See CHANGELOG.md in the source.\n\n"
    bundled = f"\nThe licences of bundled libraries are in their *.dist-info directories in /{HOME}.\n"
    return {
        "usr/share/doc/manor/changelog.gz": File(
            gzip.compress(f"{changes} -- {MAINTAINER}  {date}\n".encode(), 9, mtime=0)
        ),
        "usr/share/doc/manor/copyright": File((SHARE / "LICENSE").read_bytes() + bundled.encode()),
    }


def _dependency_layer(target: Target) -> Layer:
    """Return the packed dependencies, from the cache if the lock file has not changed."""
    requirements = runtime_requirements((SHARE / "requirements.lock").read_text())
    has_bytecode = _find_python(target) is not None
    key = blake2b(repr((requirements, EXCLUDED.pattern, has_bytecode, LAYER_FORMAT)).encode(), digest_size=8)
    cached = sources.cache_directory() / "layers" / f"{target}-{key.hexdigest()}"
    with _locked(cached.parent):
        with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):  # missing or damaged: build it
            os.utime(cached)
            return msgspec.msgpack.decode(cached.read_bytes(), type=Layer)
        for old in cached.parent.iterdir():
            if old.stat().st_mtime < time.time() - UNUSED_LAYER_KEPT_S:
                old.unlink()
        with tempfile.TemporaryDirectory(prefix="manor-wheels-") as name:
            directory = Path(name)
            unpack_wheels(requirements, target, directory)
            files = {f"{HOME}/bin/uv": _read(directory / "bin/uv")}
            for path in directory.glob("[!.]*"):
                for file in filter(Path.is_file, [path, *path.rglob("*")]):
                    if not EXCLUDED.search(relative := str(file.relative_to(directory))):
                        files[f"{_site_packages(target)}/{relative}"] = File(file.read_bytes())
        layer = pack_layer(_with_bytecode(files, target, MTIME))
        write_whole(cached, msgspec.msgpack.encode(layer), durable=True)
        return layer


def _find_python(target: Target) -> str | None:
    """Return a Python of the target's version on this computer."""
    return sys.executable if target.python == THIS_PYTHON else shutil.which(f"/usr/bin/python{target.python}")


def _with_bytecode(files: dict[str, File], target: Target, mtime: int) -> dict[str, File]:
    """Add .pyc files if this computer can write the target's; otherwise postinst compiles on the node."""
    python = _find_python(target)
    if python is None:
        return files
    modules = {name: file.content for name, file in files.items() if bytecode.is_module(name)}
    # With -B, that Python leaves no bytecode of its own in this installation.
    command = [python, "-BP", "-Xno_debug_ranges", "-m", bytecode.__name__]
    environment = os.environ | {"PYTHONPATH": str(PACKAGE.parent)}
    done = subprocess.run(command, input=pickle.dumps((modules, mtime)), capture_output=True, env=environment)
    if done.returncode != 0:
        raise BuildFailed(f"{python} cannot compile manor:\n{done.stderr.decode(errors='replace').strip()}")
    return files | {name: File(content) for name, content in pickle.loads(done.stdout).items()}


def runtime_requirements(lock: str) -> str:
    """Drop the development tools from a lock file, by following the `# via` comments of `uv pip compile`."""
    # A package has an entry for each range of Python versions that needs another release of it.
    entries = [(entry.partition("==")[0], entry) for entry in re.split(r"(?m)^(?=\w)", lock) if entry]
    parents = [(name, set(re.findall(r"(?m)^ +#(?: via)? +(\S.*)$", entry))) for name, entry in entries]
    needed = {"manor (pyproject.toml)"}
    while more := {name for name, users in parents if users & needed} - needed:
        needed |= more
    return "".join(entry for name, entry in entries if name in needed)


def unpack_wheels(requirements: str, target: Target, directory: Path) -> None:
    """Unpack the hash-checked wheels into a directory. Raises BuildFailed."""
    command = [
        find_uv_bin(), "pip", "install", "--quiet", "--no-deps", "--require-hashes", "--only-binary=:all:",
        f"--python={sys.executable}", f"--python-version={target.python}",
        f"--python-platform={MACHINES[target.architecture]}-{PLATFORM}", f"--target={directory}", "--requirement=-",
    ]  # fmt: skip
    index = {"UV_DEFAULT_INDEX": url} if (url := os.environ.get("PIP_INDEX_URL")) else {}
    # Not in the user's project, whose pyproject.toml would configure uv.
    done = subprocess.run(command, input=requirements, capture_output=True, text=True, env=index | os.environ, cwd="/")
    if done.returncode != 0:
        raise BuildFailed(
            f"cannot download manor's dependencies for {target}: {' '.join(done.stderr.split())}; "
            "set UV_DEFAULT_INDEX to use a mirror, or pass a package built elsewhere with --package"
        )
