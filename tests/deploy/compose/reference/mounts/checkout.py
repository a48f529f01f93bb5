"""A project whose services are cases: its images, its Compose file, and the user's files and edits."""

import json
import shutil
import subprocess
from pathlib import Path

from tests.deploy.compose.reference.mounts.cases import OF_IMAGE
from tests.vagga.oci_images import layer, write_layout

HOST_DIRECTORY = "/srv/mounts"
IMAGE_VOLUMES = {"plain": (), "volumes": ("/missing", "/image")}
# The service appends to `touched`, removes `deleted` and creates `written`. None removes a file.
_FIRST_FILES = dict.fromkeys(("edited", "removed", "touched", "deleted", "sub/inner"), "one")
_DIRECTORY_EDITS = {
    "edit-first": {"edited": "two"},
    "edit": {"edited": "three", "added": "three", "removed": None},
    "edit-written": {"touched": "four"},
}
_FILE_EDITS = {"edit-first": {"": "two"}, "edit-written": {"": "four"}}


def image_layer():
    return layer(
        "bin/",
        "etc/",
        ("bin/busybox", Path(shutil.which("busybox")).read_bytes(), 0o755, 0),
        *(f"bin/{name} -> busybox" for name in ("sh", "mkdir", "rm")),
        ("etc/passwd", b"root:x:0:0::/:/bin/sh\napp:x:999:999::/:/bin/sh\n", 0o644, 0),
        ("etc/group", b"root:x:0:\napp:x:999:\n", 0o644, 0),
        ("bin/probe", Path(__file__).with_name("probe").read_bytes(), 0o755, 0),
        "image/",
        *((f"image/{name}", b"one", 0o644, 0) for name in ("touched", "deleted")),
        ("image/private", b"one", 0o600, 0),
    )


def edits_of(case, event):
    """Return what the user writes before an event, by the path below the case's source."""
    if case.kind in OF_IMAGE or (case.is_file and case.source == "missing"):
        return {}
    if case.is_file:
        return _FILE_EDITS.get(event, {})
    if event == "edit-first" and case.source in ("missing", "empty"):
        return {}
    return _DIRECTORY_EDITS.get(event, {})


def _place(case):
    """Return the path in the container that the case is about."""
    if case.kind in OF_IMAGE:
        return f"/{case.source}"
    return {"source": f"/app/{case.name}", "secret": f"/run/secrets/{case.name}"}.get(case.kind, "/mounted")


def _written_source(case):
    if case.kind == "host":
        return f"{HOST_DIRECTORY}/{case.name}"
    return f"./{case.name}{'.conf' if case.is_file else ''}"


def _service(case, revision):
    place, options = _place(case), ":ro" if case.is_read_only else ""
    image = {"image": "oci:volumes" if case.kind == "image-volume" else "oci:plain"}
    mount = {
        "none": {},
        "image-volume": {},
        "named": {"volumes": [f"{case.name}:{place}"]},
        "anonymous": {"volumes": [place]},
        "tmpfs": {"tmpfs": [place]},
        "source": {"volumes": [f".:/app{options}"]},
        "config": {"configs": [{"source": case.name, "target": place}]},
        "secret": {"secrets": [case.name]},
    }.get(case.kind, {"volumes": [f"{_written_source(case)}:{place}{options}"]})
    return {
        **({"build": "."} if case.kind == "source" else image),
        **mount,
        **({"expose": [80]} if case.listens else {}),
        "command": ["sh", "/bin/probe", "serve", case.name, place],
        "environment": {"REVISION": str(revision), "PORT": "80" if case.listens else ""},
        "restart": "always",
        "deploy": {"replicas": case.replicas},
    }


class Checkout:
    """A git repository in `directory`. Its paths of the host are on `disk`, which is the node's."""

    def __init__(self, directory, disk, cases):
        self.directory, self._disk, self.cases = directory, disk, list(cases)
        self.name = directory.name
        self.revision = 1
        self.files = set()  # for `x-manor`
        directory.mkdir(parents=True)
        (disk / HOST_DIRECTORY.lstrip("/")).mkdir(mode=0o700, parents=True, exist_ok=True)
        for name, volumes in IMAGE_VOLUMES.items():
            write_layout(directory / name, [image_layer()], Volumes={path: {} for path in volumes})
        (directory / "Dockerfile").write_text("FROM oci:plain\nCOPY . /app\n")
        (directory / ".dockerignore").write_text(".git\n")
        ignored = [_written_source(case).removeprefix(".") for case in cases if case.source == "ignored"]
        (directory / ".gitignore").write_text("".join(f"{line}\n" for line in [".vagga", *ignored]))
        for case in cases:
            self._create_source(case)
        self._git("init")

    def source(self, case):
        return (self._disk if case.kind == "host" else self.directory) / _written_source(case).lstrip("./")

    def _create_source(self, case):
        if case.kind in OF_IMAGE or case.source == "missing":
            return
        if case.is_file:
            self.edit(case, {"": "" if case.source == "empty" else "one"})
        elif case.source == "empty":
            self.source(case).mkdir()
        else:
            self.edit(case, _FIRST_FILES)
            if case.source == "private":
                (self.source(case) / "sub/inner").chmod(0o644)
                (self.source(case) / "sub").chmod(0o700)

    def edit(self, case, files):
        """Change files in place, as a mount of a single file needs. Returns the edit that undoes this one."""
        before = {}
        for name, text in files.items():
            path = self.source(case) / name
            before[name] = path.read_text() if path.exists() else None
            if text is None:
                path.unlink(missing_ok=True)
                continue
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o600 if case.source == "private" else 0o644)
        return before

    def commit(self):
        """Write the Compose file, with a line for each service, and commit all that git does not ignore."""
        services = {case.name: _service(case, self.revision) for case in self.cases}
        sections = {"services": services, "volumes": {case.name: {} for case in self.cases if case.kind == "named"}}
        for kind in ("config", "secret"):
            uses = [case for case in self.cases if case.kind == kind]
            sections[f"{kind}s"] = {case.name: {"file": _written_source(case)} for case in uses}
        sections["x-manor"] = {"files": sorted(self.files)} if self.files else {}
        lines = []
        for section, entries in sections.items():
            if entries:
                lines += [f"{section}:", *(f"  {name}: {json.dumps(value)}" for name, value in entries.items())]
        (self.directory / "compose.yaml").write_text("".join(f"{line}\n" for line in lines))
        self._git("add", "--all")
        if self._git("status", "--porcelain"):
            self._git("commit", "--message=Edit")

    def _git(self, *words):
        command = ["git", "-c", "user.name=User", "-c", "user.email=user@example.com", *words]
        return subprocess.run(command, cwd=self.directory, check=True, capture_output=True).stdout
