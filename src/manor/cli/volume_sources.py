"""What `manor volumes load` reads: an archive, a directory here, or a directory on a node."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import tarfile
import tempfile
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.cli.volume_transfer import Transfer, run_on
from manor.config.errors import ManorError
from manor.shell import shell_script
from manor.volumes.attached import attached_path

_PACK: Final = ("tar", "--numeric-owner", "--xattrs", "--xattrs-include=user.*", "--acls", "--sparse", "-cf", "-")
_REMEDY: Final = "nothing was loaded; check that the directory exists and is readable, and that nothing writes there"


def stage(transfer: Transfer, key: str, node: str, source: Path) -> None:
    """Upload a volume's new content to its node, for `Transfer.activate`. Raises ManorError, OSError."""
    transfer.say(f"uploading to {node}")
    on_node = None if source.exists() else re.fullmatch("([^/:]+):(/.*)", str(source), re.DOTALL)
    if on_node is None and source.is_dir():
        _pipe(transfer, key, node, [*_PACK, "-C", str(source.absolute()), "."], str(source))
    elif on_node is None:
        _upload_archive(transfer, key, node, source)
    elif on_node[1] != node and not Path(on_node[2]).is_relative_to(attached_path(key).parent):  # that moves with it
        pack = transfer.remote(on_node[1]).command(shlex.join([*_PACK, "-C", on_node[2], "."]))
        _pipe(transfer, key, node, pack, str(source))
    else:  # the data need not pass through this machine
        arguments = [on_node[2], str(len(_PACK)), *_PACK, *transfer.node_command("extract", key)]
        words = ["bash", "--norc", "-c", shell_script("pack_into"), "bash", *arguments]
        try:
            run_on(node, transfer.remote(node).command(shlex.join(words)))
        except ManorError as error:
            raise ManorError(f"cannot copy {source}: {error}; {_REMEDY}") from error


def _upload_archive(transfer: Transfer, key: str, node: str, file: Path) -> None:
    with file.open("rb") as archive:
        gzip = os.pread(archive.fileno(), 2, 0) == b"\x1f\x8b"
        if not _is_tar(file, gzip=gzip):
            raise ManorError(f"{file} is not a tar or tar.gz; restore a dump with the database's own client")
        try:
            transfer.on_node(node, "extract-gzip" if gzip else "extract", key, stdin=archive)
        except ManorError as error:
            raise ManorError(f"cannot unpack {file}: {error}; nothing was loaded") from error


def _is_tar(file: Path, *, gzip: bool) -> bool:
    """tar itself takes a file that is shorter than a header, or begins with zeros, for an empty archive."""
    try:
        with tarfile.open(file, "r:gz" if gzip else "r:") as archive:
            if next(iter(archive), None) is not None:
                return True
            assert archive.fileobj is not None
            rest = archive.fileobj.read(tarfile.RECORDSIZE)
    except (tarfile.TarError, EOFError, zlib.error):
        return False
    return gzip and len(rest) < tarfile.RECORDSIZE and not any(rest)


def _pipe(transfer: Transfer, key: str, node: str, pack: Sequence[str], shown: str) -> None:
    """An archive that lacks a file still unpacks, so the packer's exit status decides."""
    with tempfile.TemporaryFile() as errors:
        failure = None
        with subprocess.Popen(pack, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors) as packer:
            try:
                transfer.on_node(node, "extract", key, stdin=packer.stdout)
            except ManorError as error:
                failure = error
        errors.seek(0)
        cause = errors.readline().decode(errors="replace").strip()
    if packer.returncode != 0 and (cause or failure is None):
        raise ManorError(f"cannot copy {shown}: {cause or f'exit status {packer.returncode}'}; {_REMEDY}")
    if failure is not None:
        raise failure
