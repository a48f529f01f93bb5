"""`manor cp`: copy files to or from a running instance, as a tar stream through `manor exec`."""

from __future__ import annotations

import contextlib
import os
import posixpath
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from manor.cli.containers import add_instance_options
from manor.cli.exec import instance_command
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.config.programs import require_programs

Inside = Callable[[Sequence[str]], list[str]]  # a command in the container -> the local command that runs it


def _arguments(parser: Parser) -> None:
    parser.add_argument("source", metavar="SOURCE", help="SERVICE:PATH, or a local file or directory")
    parser.add_argument("target", metavar="TARGET", help="a local path, or SERVICE:PATH")
    add_instance_options(parser)


def _split(text: str) -> tuple[str | None, str]:
    """As in Docker, a local path with a colon starts with `/` or `.`, and a container's path is relative to `/`."""
    service, colon, path = text.partition(":")
    return (service, posixpath.join("/", path)) if colon and service and text[0] not in "/." else (None, text)


def _run(context: Context) -> None:
    (from_service, source), (to_service, target) = _split(context.options.source), _split(context.options.target)
    if (from_service is None) == (to_service is None):
        context.usage_error("exactly one of SOURCE and TARGET is SERVICE:PATH")
    if "-" in (source, target):
        context.usage_error("for a tar stream, use `manor exec SERVICE tar ...`")
    inside = instance_command(context, from_service or to_service or "", terminal=False)
    (download if from_service else upload)(inside, source, target)


def upload(inside: Inside, source: str, target: str) -> None:
    """Copy into the directory `target` if it exists, else to that name. `DIR/.` stands for a directory's contents."""
    os.lstat(source)
    directory, name = target, posixpath.basename(source.rstrip("/"))
    if subprocess.run(inside(["sh", "-c", 'test -d "$0"', target]), stdin=subprocess.DEVNULL).returncode != 0:
        if target.endswith("/") and not os.path.isdir(source):
            raise ManorError(f"the container has no directory {target}")
        directory, name = posixpath.split(target.rstrip("/"))
    with (
        subprocess.Popen(inside(["tar", "-xof", "-", "-C", directory]), stdin=subprocess.PIPE, bufsize=0) as remote,
        contextlib.suppress(BrokenPipeError),  # its exit status tells
        tarfile.open(fileobj=remote.stdin, mode="w|") as archive,
    ):
        if name in (".", ".."):
            for entry in sorted(os.listdir(source)):
                archive.add(os.path.join(source, entry), entry)
        else:
            archive.add(source, name)
    _check(remote.returncode)


def download(inside: Inside, source: str, target: str) -> None:
    """The reverse of `upload`. Nothing is written to `target` until everything has arrived."""
    require_programs("tar")
    directory, name = posixpath.split(source.rstrip("/") or "/.")
    if name == "..":
        directory, name = source, "."
    destination = Path(target, name) if os.path.isdir(target) else Path(target)
    staging_parent = Path(target) if os.path.isdir(target) else destination.parent
    if not staging_parent.is_dir():
        raise ManorError(f"there is no directory {staging_parent}")
    with tempfile.TemporaryDirectory(prefix=".manor-cp.", dir=staging_parent) as staging:
        command = inside(["tar", "-cf", "-", "-C", directory, f"./{name}"])
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as remote:
            unpack = ["tar", "-xf", "-", "--no-same-owner", "--no-same-permissions", "-C", staging]
            local = subprocess.run(unpack, stdin=remote.stdout, capture_output=True, text=True)
        _check(remote.returncode)
        if local.returncode != 0:
            raise ManorError(f"cannot unpack the files: {local.stderr.strip()}")
        arrived = Path(staging, name)
        if target.endswith("/") and not os.path.isdir(target) and not arrived.is_dir():
            raise ManorError(f"there is no directory {target}")
        _merge(arrived, destination)


def _merge(source: Path, target: Path) -> None:
    """Move files into place. A symbolic link, which the container may have chosen, is never followed."""
    if source.is_dir() and not source.is_symlink():
        if target.is_symlink():
            target.unlink()
        target.mkdir(exist_ok=True)
        source.chmod(0o700)
        for entry in sorted(source.iterdir()):
            _merge(entry, target / entry.name)
    elif target.is_dir() and not target.is_symlink():
        raise ManorError(f"{target} is a directory, and cannot be replaced by a file")
    else:
        os.replace(source, target)


def _check(status: int) -> None:
    if status != 0:
        raise ManorError("the copy failed; it needs `sh` and `tar` in the image, and access for the service's user")


main = Command(
    "cp",
    "Copy files or directories between this machine and one running instance of a service.",
    _run,
    _arguments,
    project=True,
    epilog="Files copied outside a volume are lost when the instance is replaced.",
)
