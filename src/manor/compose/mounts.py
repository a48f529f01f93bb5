"""Translate `volumes`, `tmpfs`, `secrets` and `configs` into lithos volumes."""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

from manor.compose.parser.model import Data, Project
from manor.compose.parser.resolve import lookup, shown_path
from manor.compose.parser.short_syntax import parse_bytes
from manor.compose.service import KeyPath, Service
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
    name: str = project.data["volumes"].get(key, {}).get("name", key)
    return key if name == f"{project.name}_{key}" else name


class Mounts:
    """A service's `volumes` by mount point, and the build steps that copy project files into its image."""

    def __init__(self, service: Service, root: Path) -> None:
        self._service, self._root = service, root
        self.volumes = {"/dev/shm": _tmpfs(service.get("shm_size") or SHM_BYTES)}
        self.steps: list[Tagged] = []
        mounts = service.data.get("volumes", ())
        source_trees = tuple(f"{mount['target']}/" for mount in mounts if self._is_source_tree(mount))
        for index, mount in enumerate(mounts):
            # An anonymous volume such as /app/node_modules only serves to uncover the image's files again.
            if mount["type"] != "volume" or mount.get("source") or not mount["target"].startswith(source_trees):
                self._add(mount["target"], self._mount(("volumes", index), mount))
        for index, text in enumerate(service.data.get("tmpfs", ())):
            self._add(text.partition(":")[0], self._short_tmpfs(("tmpfs", index), text.partition(":")[2]))
        for kind, directory in (("secrets", "/run/secrets"), ("configs", "/")):
            for index, use in enumerate(service.data.get(kind, ())):
                self._add(posixpath.join(directory, use.get("target") or use["source"]), self._file(kind, index, use))

    @property
    def has_named_volume(self) -> bool:
        return any(volume.tag == "Volume" and "name" in volume.value for volume in self.volumes.values())

    def _add(self, target: str, volume: Tagged | None) -> None:
        if volume is not None:
            self.volumes[posixpath.normpath(target)] = volume

    def _is_source_tree(self, mount: Data) -> bool:
        context = self._service.get("build.context")
        if not context or mount["type"] != "bind":
            return False
        return Path(context).is_relative_to(mount["source"]) and Path(mount["source"]).is_relative_to(self._root)

    def _mount(self, path: KeyPath, mount: Data) -> Tagged | None:
        if mount["type"] == "bind":
            return self._bind(path, mount)
        if mount["type"] == "tmpfs":
            return _tmpfs(lookup(mount, "tmpfs.size"), lookup(mount, "tmpfs.mode"))
        if mount["type"] != "volume" or lookup(mount, "volume.subpath"):
            what = "`subpath`" if mount["type"] == "volume" else f"the mount type `{mount['type']}`"
            self._service.error(path, f"{what} is not supported; mount a whole named volume")
        options = {
            "name": volume_name(self._service.project, mount["source"]) if mount.get("source") else None,
            "read-only": mount.get("read_only") or None,
            "seed": False if lookup(mount, "volume.nocopy") else None,
        }
        return Tagged("Volume", given(options))

    def _bind(self, path: KeyPath, mount: Data) -> Tagged | None:
        service, source = self._service, Path(mount["source"])
        if source.name in ("docker.sock", "podman.sock"):
            remedy = next(
                text for name, text in _INSTEAD_OF_DOCKER.items() if re.search(name, service.get("image") or "")
            )
            service.error(path, f"nodes have no Docker socket; {remedy}")
        elif self._is_source_tree(mount):
            service.warn(path, "this mount is left out, because the image has the source; `manor up` applies it")
        elif source.is_relative_to(self._root):
            return self._project_path(path, source, read_only=mount.get("read_only", False))
        elif str(source) not in TIME_ZONE_FILES:
            line = f"{'readonly' if mount.get('read_only') else 'writable'}-paths: {{ {source}: {source} }}"
            service.require_sandbox(path, f"the host path {source}", line, "use a named volume")
            return (
                Tagged("Readonly", str(source))
                if mount.get("read_only")
                else Tagged("Persistent", {"path": str(source)})
            )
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
            return self._encrypted(path, name, self._read(path, real), {})
        inside = f"{CONTENT_DIRECTORY}/{len(self.steps)}"
        self.steps.append(
            Tagged("Copy", {"source": str("/work" / real.relative_to(self._root.resolve())), "path": inside})
        )
        return Tagged("ImagePath", inside)

    def _holds_data(self, source: Path) -> bool:
        """Some service writes there, and it is missing, empty, or was filled by a local run."""
        mounts = (one for other in self._service.project.data["services"].values() for one in other.get("volumes", ()))
        if all(one.get("read_only") for one in mounts if one.get("source") == str(source)):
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

    def _file(self, kind: str, index: int, use: Data) -> Tagged | None:
        service, path, name = self._service, (kind, index), use["source"]
        declared = service.project.data[kind].get(name, {})
        content = None
        if any(map(declared.get, ("external", "driver", "template_driver"))):
            service.error(path, f"`{name}` is external or has a driver; give it a `file` or `environment` instead")
        elif "file" in declared:
            content = self._read(path, Path(declared["file"]))
        elif "content" in declared:
            content = os.fsencode(declared["content"])
        elif (variable := declared.get("environment")) in service.project.variables:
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

    def _encrypted(self, path: KeyPath, name: str, content: bytes | None, use: Data) -> Tagged | None:
        if content is None:
            return None
        if len(content) > SECRET_BYTES_MAX:
            self._service.error(path, f"`{name}` is larger than 256 KiB; put it in the image")
        options = {"mode": f"0o{use.get('mode', 0o444):o}", "user": use.get("uid"), "group": use.get("gid")}
        return Tagged("SecretFile", given(options | {"content": self._service.target.encrypt(name, content)}))


def _tmpfs(size: int | None, mode: int | None = None) -> Tagged:
    return Tagged("Tmpfs", {"size": size or TMPFS_BYTES, "mode": f"0o{mode or 0o1777:o}"})


def _volume_for(relative: str) -> str:
    """The digest keeps `./a/b`, `./a-b` and a declared volume `a-b` apart."""
    words = "-".join(re.findall("[A-Za-z0-9]+", relative))[:50] or "data"
    return f"{words}-{hashlib.sha256(os.fsencode(relative)).hexdigest()[:6]}"
