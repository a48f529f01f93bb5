"""What builds need from outside, fetched with the user's rights into the cache: files, git revisions, images.

Everything is written beside its place and renamed under a lock: two processes never fetch one thing twice, and nobody
uses half of it. What was fetched stays as it is until a build is told to refresh.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import subprocess
import sys
import time
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from manor.kernel.files import remove_tree
from manor.vagga.errors import PreparationError, is_quiet
from manor.vagga.image_store.store import Store, exclusive_lock, in_cache, refuse_link
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.settings import Settings, expanded

ATTEMPTS: Final = 3
WITHOUT_A_BYTE_S: Final = 60.0
PROGRAM_TIMEOUT_S: Final = 3600.0
BLOCK_BYTES: Final = 1 << 20
SCHEMES: Final = ("http://", "https://")


def url_problem(url: str) -> str | None:
    """What is wrong with the `url` of a step."""
    if url.startswith((*SCHEMES, "./", "/volumes/")) and ".." not in url.split("/"):
        return None
    return f"`{url}` cannot be fetched; write https://…, `./FILE` of the project, or `/volumes/NAME/…`"


def url_cache_input(url: str, sha256: str | None, files: ProjectFiles) -> str:
    """What of a source makes a difference: its sum; the content of a file of the project; else where it is."""
    if sha256 is not None:
        return f"sha256 {sha256}"
    if url.startswith("./"):
        return files.content(files.behind_links(url))
    return url


class Fetcher:
    """Args: the cache directory; what was fetched before this moment has to be fetched again."""

    def __init__(self, files: ProjectFiles, settings: Settings, cache: Path, *, refresh_before: float = 0.0) -> None:
        self.settings = settings
        self.refresh_before = refresh_before
        self._files = files
        self._cache = cache

    def file(self, url: str, sha256: str | None = None) -> Path:
        """A file, and where it is now. PreparationError: it cannot be had, or has another sum."""
        if url.startswith(SCHEMES):
            name = sha256 or hashlib.sha256(url.encode()).hexdigest()
            return self.kept(f"downloads/{name}", lambda to: self._download(url, sha256, to), fixed=sha256 is not None)
        if url.startswith("./"):
            path = self._files.root / self._files.behind_links(url).place
        else:
            path = external_path(url, self.settings)
        if sha256 is not None:
            with open(path, "rb") as file:
                _check_sum(url, hashlib.file_digest(file, "sha256").hexdigest(), sha256)
        return path

    def text(self, url: str) -> str:
        """A small file, such as a list of sums."""
        return self.file(url).read_text(errors="replace")

    def kept(self, name: str, make: Callable[[Path], None], *, fixed: bool = False) -> Path:
        """What `make` puts at the path that it is given, in the cache; made once.

        fixed: its name says its content, so it never changes.
        """
        final = in_cache(self._cache, os.path.dirname(name)) / os.path.basename(name)
        refuse_link(final)
        lock = final.with_name(f".{final.name}.lock")  # its time is that of fetching
        with exclusive_lock(lock, f"fetches {final.name[:12]}"):
            if not final.exists() or (lock.stat().st_mtime < self.refresh_before and not fixed):
                with Store.unfinished(final.parent) as place:
                    make(place / "new")
                    with contextlib.suppress(FileNotFoundError):
                        os.rename(final, place / "old")
                    os.rename(place / "new", final)
                    os.utime(lock)
            os.utime(final)
        return final

    def _download(self, url: str, sha256: str | None, to: Path) -> None:
        """With several attempts, each going on where the last one has stopped."""
        import http.client  # with all that it brings a tenth of what `vagga` alone takes
        import urllib.error

        if not is_quiet():
            print(f"vagga: fetching {shown(url)}", file=sys.stderr, flush=True)
        reason = ""
        for attempt in range(ATTEMPTS):
            if attempt:
                time.sleep(attempt)
            try:
                self._continue(url, to)
                break
            except urllib.error.HTTPError as error:
                reason = f"{error.code} {error.reason}"
                if error.code < 500 and error.code not in (408, 416, 429):
                    raise PreparationError(f"cannot fetch {shown(url)}: {reason}; correct the address") from None
                to.unlink(missing_ok=True)
            except (OSError, http.client.HTTPException) as error:
                reason = str(getattr(error, "reason", error)) or type(error).__name__
        else:
            raise PreparationError(
                f"cannot fetch {shown(url)}: {reason}, after {ATTEMPTS} attempts; the settings can name a mirror"
            )
        if sha256 is not None:
            with open(to, "rb") as file:
                _check_sum(url, hashlib.file_digest(file, "sha256").hexdigest(), sha256)

    def _continue(self, url: str, to: Path) -> None:
        import http.client
        import ssl
        import urllib.request

        there = to.stat().st_size if to.exists() else 0
        request = urllib.request.Request(url, headers={"User-Agent": "vagga", "Accept-Encoding": "identity"})
        if there:
            request.add_header("Range", f"bytes={there}-")
        context = ssl.create_default_context(cafile=self.settings.certificates) if url.startswith("https") else None
        with urllib.request.urlopen(request, timeout=WITHOUT_A_BYTE_S, context=context) as answer:
            goes_on = answer.status == 206
            with open(to, "ab" if goes_on else "wb") as file:
                while block := answer.read(BLOCK_BYTES):
                    file.write(block)
                wanted = answer.headers.get("Content-Length")
                if wanted is not None and file.tell() - (there if goes_on else 0) != int(wanted):
                    raise http.client.IncompleteRead(b"")

    def git(self, url: str, revision: str | None, *, submodules: bool) -> Path:
        """A work tree without `.git`."""
        name = hashlib.sha256(f"{url}\n{revision}\n{submodules}".encode()).hexdigest()

        def clone(to: Path) -> None:
            run_host("git", ["init", "--quiet", str(to)])
            git = ["-C", str(to)]
            run_host("git", [*git, "remote", "add", "origin", "--", url])
            wanted = revision or "HEAD"
            try:
                run_host("git", [*git, "fetch", "--quiet", "--depth=1", "origin", wanted])
                wanted = "FETCH_HEAD"
            except PreparationError:  # most servers give single commits only with their branches
                if not re.fullmatch("[0-9a-f]{7,64}", wanted):
                    raise
                run_host("git", [*git, "fetch", "--quiet", "--tags", "origin", "+refs/heads/*:refs/remotes/origin/*"])
            run_host("git", [*git, "checkout", "--quiet", "--detach", wanted])
            if submodules:
                run_host("git", [*git, "submodule", "--quiet", "update", "--init", "--recursive", "--depth=1"])
            for directory, names, files in os.walk(to):
                if ".git" in (*names, *files):
                    remove_tree(Path(directory, ".git"))
                    names[:] = [name for name in names if name != ".git"]

        return self.kept(f"git/{name}", clone, fixed=bool(re.fullmatch("[0-9a-f]{40,64}", revision or "")))

    def image(self, reference: str) -> Path:
        """An OCI layout of an image from a registry or a file."""
        transport, _, rest = reference.partition(":")
        if transport != "docker":
            path, colon, tag = rest.partition(":")
            reference = f"{transport}:{self._files.root / self._files.behind_links(path).place}{colon}{tag}"
        name = hashlib.sha256(reference.encode()).hexdigest()

        def copy(to: Path) -> None:
            run_host("skopeo", ["copy", "--quiet", reference, f"oci:{to}:latest"])

        return self.kept(f"images/{name}", copy, fixed="@sha256:" in reference)


def external_path(url: str, settings: Settings) -> Path:
    """What `/volumes/NAME/…` means to this user."""
    _, _, name, *rest = url.split("/")
    if name not in settings.external_volumes:
        raise PreparationError(f"the settings name no volume `{name}`; add it to `external-volumes`")
    return Path(expanded(settings.external_volumes[name]), *rest)


def run_host(program: str, words: Sequence[str], more: Mapping[str, str] = {}) -> str:
    """A program of the user's own, which must not ask anything; its output."""
    path = shutil.which(program)
    if path is None:
        raise PreparationError(f"`{program}` is not installed; install the package `{program}`")
    variables = {**os.environ, "GIT_TERMINAL_PROMPT": "0", "GIT_ALLOW_PROTOCOL": "git:http:https:ssh", **more}
    variables.setdefault("GIT_SSH_COMMAND", "ssh -oBatchMode=yes")
    result = subprocess.run(
        [path, *words],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        env=variables,
        timeout=PROGRAM_TIMEOUT_S,
        check=False,
    )
    if result.returncode != 0:
        said = [_plain(line) for line in result.stderr.decode(errors="replace").strip().splitlines()[-5:]]
        raise PreparationError(f"`{program}` failed: {'; '.join(said) or f'status {result.returncode}'}")
    return result.stdout.decode(errors="replace")


def _plain(line: str) -> str:
    """What a line of skopeo's log says, such as the answer of a registry."""
    found = re.fullmatch(r'time="[^"]*" level=\w+ msg="(.*)"', line)
    return found[1].replace('\\"', '"') if found else line


def shown(url: str) -> str:
    """Without a password."""
    parts = urllib.parse.urlsplit(url)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()


def _check_sum(url: str, real: str, wanted: str) -> None:
    if not real.startswith(wanted):
        raise PreparationError(f"Hashsum mismatch: {shown(url)} has sha256 {real}, and {wanted} is wanted; check both")
