"""Translate `volumes`, `tmpfs`, `secrets` and `configs` into lithos volumes."""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.compose.parser.model import Project
from manor.compose.parser.resolve import shown_path
from manor.compose.parser.short_syntax import parse_bytes
from manor.compose.service import KeyPath, Service
from manor.compose.spec import FileSpec, FileUse, Mount
from manor.compose.yaml_output import Tagged, given
from manor.config.files import read_at_most

CONTENT_DIRECTORY: Final = "/config/mounts"
SECRET_BYTES_MAX: Final = 256 * 1024
SHM_BYTES: Final = 64 * 2**20  # Docker's default
TMPFS_BYTES: Final = 2**30

TIME_ZONE_FILES: Final = ("/etc/localtime", "/etc/timezone")
_INSTEAD_OF_DOCKER: Final = {
    "traefik|proxy|caddy": "write `x-manor: { domains: [example.com] }` on the services behind it",
    "ofelia|cron": "write `x-manor: { schedule: … }`",
    "watchtower|diun": "update with `manor deploy --pull`",
    "portainer|cadvisor|dozzle": "use the web UI (`manor pages`)",
    "": "remove this mount",
}


def volume_name(project: Project, key: str) -> str:
    """Volumes belong to a role, so they need no prefix."""
    name = project.spec.volumes[key].name if key in project.spec.volumes else key
    return key if name == f"{project.name}_{key}" else name


def file_uses(service: Service) -> Iterator[tuple[KeyPath, str, FileUse, FileSpec]]:
    """Yield each secret and config of a service: its key, its path in the container, its use and its declaration."""
    project = service.project.spec
    for kind, directory, uses, declarations in (
        ("secrets", "/run/secrets", service.spec.secrets, project.secrets),
        ("configs", "/", service.spec.configs, project.configs),
    ):
        for index, use in enumerate(uses):
            target = posixpath.join(directory, use.target or use.source)
            yield (kind, index), target, use, declarations.get(use.source, FileSpec())


class Mounts:
    """A service's `volumes` by mount point, and the build steps that copy project files into its image."""

    def __init__(self, service: Service, root: Path) -> None:
        self._service, self._root = service, root
        self.volumes = {"/dev/shm": _tmpfs(service.spec.shm_size or SHM_BYTES)}
        self.steps: list[Tagged] = []
        mounts = service.spec.volumes
        source_trees = tuple(f"{mount.target}/" for mount in mounts if self._is_source_tree(mount))
        for index, mount in enumerate(mounts):
            # An anonymous volume such as /app/node_modules only serves to uncover the image's files again.
            if mount.type != "volume" or mount.source or not mount.target.startswith(source_trees):
                self._add(mount.target, self._mount(("volumes", index), mount))
        for index, text in enumerate(service.spec.tmpfs):
            self._add(text.partition(":")[0], self._short_tmpfs(("tmpfs", index), text.partition(":")[2]))
        for key, target, use, declared in file_uses(service):
            self._add(target, self._file(key, use, declared))

    @property
    def has_named_volume(self) -> bool:
        return any(volume.tag == "Volume" and "name" in volume.value for volume in self.volumes.values())

    def _add(self, target: str, volume: Tagged | None) -> None:
        if volume is not None:
            self.volumes[posixpath.normpath(target)] = volume

    def _is_source_tree(self, mount: Mount) -> bool:
        build = self._service.spec.build
        if build is None or mount.type != "bind":
            return False
        return Path(build.context).is_relative_to(mount.source) and Path(mount.source).is_relative_to(self._root)

    def _mount(self, path: KeyPath, mount: Mount) -> Tagged | None:
        if mount.type == "bind":
            return self._bind(path, mount)
        if mount.type == "tmpfs":
            return _tmpfs(mount.tmpfs.size, mount.tmpfs.mode)
        if mount.type != "volume" or mount.volume.subpath:
            what = "`subpath`" if mount.type == "volume" else f"the mount type `{mount.type}`"
            self._service.error(path, f"{what} is not supported; mount a whole named volume")
        options = {
            "name": volume_name(self._service.project, mount.source) if mount.source else None,
            "read-only": mount.read_only or None,
            "seed": False if mount.volume.nocopy else None,
        }
        return Tagged("Volume", given(options))

    def _bind(self, path: KeyPath, mount: Mount) -> Tagged | None:
        service, source = self._service, Path(mount.source)
        if source.name in ("docker.sock", "podman.sock"):
            remedy = next(text for name, text in _INSTEAD_OF_DOCKER.items() if re.search(name, service.spec.image))
            service.error(path, f"nodes have no Docker socket; {remedy}")
        elif self._is_source_tree(mount):
            service.warn(path, "this mount is left out, because the image has the source; `manor up` applies it")
        elif source.is_relative_to(self._root):
            return self._project_path(path, source, read_only=mount.read_only)
        elif str(source) not in TIME_ZONE_FILES:
            line = f"{'readonly' if mount.read_only else 'writable'}-paths: {{ {source}: {source} }}"
            service.require_sandbox(path, f"the host path {source}", line, "use a named volume")
            return Tagged("Readonly", str(source)) if mount.read_only else Tagged("Persistent", {"path": str(source)})
        return None

    def _project_path(self, path: KeyPath, source: Path, *, read_only: bool) -> Tagged | None:
        """Content is shipped with the release. A place for data becomes a named volume."""
        service, shown = self._service, shown_path(source)
        name = _volume_for(os.path.relpath(source, service.project.directory))
        if name in (service.target.volumes or ()) or self._holds_data(source):
            remedy = "to ship its files instead, add `:ro`"
            service.warn(path, f"{shown} is data: it becomes the volume `{name}`, which starts empty; {remedy}")
            return Tagged("Volume", given({"name": name, "read-only": read_only or None}))
        real = Path(os.path.realpath(source))
        if not os.path.exists(real) or not real.is_relative_to(self._root.resolve()):
            service.error(path, f"{shown} does not exist or leads out of the project; create it, or fix the path")
            return None
        if not read_only:
            service.warn(path, f"{shown} is shipped read-only; add `:ro`, or use a named volume to write there")
        if real.is_file() and re.search(r"(^|\.)env($|\.)|\.(key|pem)$", source.name):
            return self._encrypted(path, name, self._read(path, real), FileUse(source=name))
        inside = f"{CONTENT_DIRECTORY}/{len(self.steps)}"
        self.steps.append(
            Tagged("Copy", {"source": str("/work" / real.relative_to(self._root.resolve())), "path": inside})
        )
        return Tagged("ImagePath", inside)

    def _holds_data(self, source: Path) -> bool:
        """Some service writes there, and it is missing, empty, or was filled by a local run."""
        mounts = (one for other in self._service.project.spec.services.values() for one in other.volumes)
        if all(one.read_only for one in mounts if one.source == str(source)):
            return False
        try:
            if set(os.listdir(source)) <= {".gitkeep", ".keep", ".gitignore"}:
                return True
        except OSError as error:
            return not isinstance(error, NotADirectoryError)
        ignored = ["git", "-C", str(self._root), "check-ignore", "--quiet", "--no-index", "--", f"{source}/"]
        return bool(shutil.which("git")) and subprocess.run(ignored, capture_output=True).returncode == 0

    def _short_tmpfs(self, path: KeyPath, text: str) -> Tagged | None:
        options = dict(option.partition("=")[::2] for option in text.split(",") if option)
        if ignored := sorted(options.keys() - {"size", "mode", "rw", "nosuid", "nodev"}):
            self._service.warn(path, f"`{','.join(ignored)}` is ignored; a tmpfs takes `size` and `mode`")
        try:
            return _tmpfs(parse_bytes(options.get("size", "0")), int(options.get("mode", "0"), 8))
        except ValueError:
            self._service.error(path, "invalid tmpfs options; write for example `size=64m,mode=1777`")
            return None

    def _file(self, path: KeyPath, use: FileUse, declared: FileSpec) -> Tagged | None:
        service, name, variable = self._service, use.source, declared.environment
        content = None
        if declared.external or declared.driver or declared.template_driver:
            service.error(path, f"`{name}` is external or has a driver; give it a `file` or `environment` instead")
        elif declared.file is not None:
            content = self._read(path, Path(declared.file))
        elif declared.content is not None:
            content = os.fsencode(declared.content)
        elif variable in service.project.variables:
            content = os.fsencode(service.project.variables[variable])
        elif variable:
            service.error(path, f"`{name}` comes from the variable {variable}, which is not set; set it in .env")
        return self._encrypted(path, name, content, use)

    def _read(self, path: KeyPath, file: Path) -> bytes | None:
        try:
            return read_at_most(file, SECRET_BYTES_MAX + 1)
        except OSError as error:
            self._service.error(path, f"cannot read {shown_path(file)}: {error.strerror}; create it, or fix the path")
            return None

    def _encrypted(self, path: KeyPath, name: str, content: bytes | None, use: FileUse) -> Tagged | None:
        if content is None:
            return None
        if len(content) > SECRET_BYTES_MAX:
            self._service.error(path, f"`{name}` is larger than 256 KiB; put it in the image")
        options = {"mode": f"0o{use.mode:o}", "user": use.uid, "group": use.gid}
        return Tagged("SecretFile", given(options | {"content": self._service.target.encrypt(name, content)}))


def _tmpfs(size: int | None, mode: int | None = None) -> Tagged:
    return Tagged("Tmpfs", {"size": size or TMPFS_BYTES, "mode": f"0o{mode or 0o1777:o}"})


def _volume_for(relative: str) -> str:
    """The digest keeps `./a/b`, `./a-b` and a declared volume `a-b` apart."""
    words = "-".join(re.findall("[A-Za-z0-9]+", relative))[:50] or "data"
    return f"{words}-{hashlib.sha256(os.fsencode(relative)).hexdigest()[:6]}"
