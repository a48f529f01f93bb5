"""Archives, downloads, git and images, from servers and files that the tests create."""

from __future__ import annotations

import bz2
import contextlib
import gzip
import hashlib
import http.server
import io
import json
import lzma
import os
import platform
import shutil
import signal
import socket
import subprocess
import tarfile
import threading
import time
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zstandard

from manor.host.kernel.files import remove_tree
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.store import Store
from manor.vagga.inputs import archives, downloads
from manor.vagga.inputs.downloads import Fetcher
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.settings import Settings
from tests.vagga.projects import ProjectFolder, copy_programs, own_project
from tests.waiting import wait_until

pytestmark = pytest.mark.system

LONG = "long/" + "n" * 120 + "/file"


def make_tar(members: dict[str, Any]) -> bytes:
    """Names -> content, or a prepared TarInfo."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name, content in members.items():
            entry = content if isinstance(content, tarfile.TarInfo) else tarfile.TarInfo(name)
            entry.name = name
            entry.mtime = 1_000_000_000
            data = content if isinstance(content, bytes) else b""
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def special(kind: bytes, target: str = "", mode: int = 0o644, uid: int = 0) -> tarfile.TarInfo:
    entry = tarfile.TarInfo()
    entry.type, entry.linkname, entry.mode, entry.uid = kind, target, mode, uid
    return entry


def test_archives_of_every_kind_become_the_same_tree(project: ProjectFolder) -> None:
    setuid = special(tarfile.REGTYPE, mode=0o4755, uid=7)
    content = make_tar(
        {
            "./top/bin/tool": setuid, "top/bin/again": special(tarfile.LNKTYPE, "top/bin/tool"),
            "top/link": special(tarfile.SYMTYPE, "bin/tool"), f"top/{LONG}": b"deep", "other": b"left out",
            "top/dev/sda": special(tarfile.BLKTYPE),
        }
    )  # fmt: skip
    packed = {
        "plain": content, "gz": gzip.compress(content), "xz": lzma.compress(content), "bz2": bz2.compress(content),
        "zst": zstandard.ZstdCompressor().compress(content),
    }  # fmt: skip
    steps = ""
    for name, data in packed.items():
        (project.root / f"archive.{name}").write_bytes(data)
        steps += f"    - !Tar {{ url: ./archive.{name}, path: /{name}, subdir: top }}\n"
    project.config("containers:\n  c:\n    setup:\n" + steps)
    project.out("_build", "c")
    root = project.image("c")
    for name in packed:
        tool = root / name / "bin/tool"
        assert tool.stat().st_mode & 0o7777 == 0o4755 and tool.stat().st_uid == 0
        assert tool.samefile(root / name / "bin/again")
        assert os.readlink(root / name / "link") == "bin/tool" and (root / name / LONG).read_text() == "deep"
        assert not (root / name / "other").exists()


@pytest.mark.parametrize(
    ("name", "pack"),
    [("gz", gzip.compress), ("xz", lzma.compress), ("bz2", bz2.compress), ("zst", zstandard.compress), ("zip", bytes)],
)
def test_a_damaged_archive_is_called_so(tmp_path: Path, name: str, pack: Callable[[bytes], bytes]) -> None:
    """Cut off, or with other bytes in the middle."""
    content = make_tar({f"file{n}": os.urandom(100_000) for n in range(20)})
    if name == "zip":
        with zipfile.ZipFile(tmp_path / "zip", "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("file", content)
        content = (tmp_path / "zip").read_bytes()
    whole = pack(content)
    half = len(whole) // 2
    (tmp_path / "root").mkdir()
    for damaged in (whole[:half], whole[:half] + b"\xff" * 50_000 + whole[half + 50_000 :]):
        (tmp_path / name).write_bytes(damaged)
        with pytest.raises(PreparationError, match=f"{name} is corrupt or truncated"):
            archives.unpack(tmp_path / name, tmp_path / "root")
        remove_tree(tmp_path / "root/file")


@pytest.mark.parametrize(
    "members",
    [
        {"../x": b"out"},
        {"/etc/x": b"out"},
        {"a/../../x": b"out"},
        {"link": special(tarfile.SYMTYPE, "/work"), "link/planted": b"out"},
        {"hard": special(tarfile.LNKTYPE, "../../etc/passwd")},
    ],
)
def test_an_archive_cannot_reach_outside(project: ProjectFolder, members: dict[str, Any]) -> None:
    (project.root / "bad.tar").write_bytes(make_tar(members))
    project.config("containers: { c: { setup: [!Tar { url: ./bad.tar, path: /in }] } }")
    before = sorted(os.listdir(project.root))
    result = project.run("_build", "c")
    assert result.returncode == 121 and b"archive" in result.stderr
    assert sorted({*os.listdir(project.root)} - {".vagga"}) == before and not project.roots


def test_a_zip_file_keeps_modes_and_links(project: ProjectFolder) -> None:
    with zipfile.ZipFile(project.root / "a.zip", "w") as archive:
        for name, mode, text in (("d/run", 0o100755, "x"), ("d/link", 0o120777, "run")):
            entry = zipfile.ZipInfo(name, (2001, 9, 9, 1, 46, 40))
            entry.external_attr = mode << 16
            archive.writestr(entry, text)
    project.config("containers: { c: { setup: [!Unzip { url: ./a.zip, path: /z, subdir: d }] } }")
    project.out("_build", "c")
    assert (project.image("c") / "z/run").stat().st_mode & 0o777 == 0o755
    assert os.readlink(project.image("c") / "z/link") == "run"


class Server(http.server.ThreadingHTTPServer):
    """Files of a directory. `drops`: answers that are cut off half-way first; `seen`: paths asked for."""

    def __init__(self, directory: Path) -> None:
        self.drops = 0
        self.seen: list[str] = []
        server = self

        class Handler(http.server.SimpleHTTPRequestHandler):
            def __init__(self, *args: Any) -> None:
                super().__init__(*args, directory=str(directory))

            def log_message(self, *args: object) -> None:
                server.seen.append(self.path)

            def do_GET(self) -> None:
                path = Path(self.translate_path(self.path))
                if server.drops and path.is_file():
                    server.drops -= 1
                    content, start = path.read_bytes(), 0
                    if given := self.headers.get("Range"):
                        start = int(given[6:].rstrip("-"))
                        self.send_response(206)
                    else:
                        self.send_response(200)
                    self.send_header("Content-Length", str(len(content) - start))
                    self.end_headers()
                    self.wfile.write(content[start : start + (len(content) - start) // 2])
                    return
                super().do_GET()

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with Server(tmp_path) as made:
        thread = threading.Thread(target=made.serve_forever)
        thread.start()
        yield made
        made.shutdown()
        thread.join()


def test_a_sum_is_checked_and_its_beginning_is_enough(project: ProjectFolder, server: Server, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("content")
    digest = hashlib.sha256(b"content").hexdigest()
    project.settings = "{}"

    def build(given: str) -> subprocess.CompletedProcess[bytes]:
        step = f"!Download {{ url: '{server.url}/file', path: /f, sha256: '{given}' }}"
        project.config(f"containers: {{ c: {{ setup: [{step}] }} }}")
        return project.run("_build", "c")

    result = build("0" * 64)
    assert result.returncode == 121 and b"Hashsum mismatch" in result.stderr
    assert digest.encode() in result.stderr and b"0" * 64 in result.stderr
    assert [path for path in (project.root / ".vagga/.cache/downloads").iterdir() if path.name[0] != "."] == []
    assert build("abc").returncode == 126
    assert build(digest[:8]).returncode == 0 and (project.image("c") / "f").read_text() == "content"
    assert build(digest[:8]).stderr == b"" and server.seen.count("/file") == 2


def test_a_dropped_download_goes_on_where_it_stopped(project: ProjectFolder, server: Server, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(os.urandom(100_000))
    server.drops = 2
    project.settings = "{}"
    project.config(f"containers: {{ c: {{ setup: [!Download {{ url: '{server.url}/file', path: /f }}] }} }}")
    project.out("_build", "c")
    assert (project.image("c") / "f").read_bytes() == (tmp_path / "file").read_bytes()
    (tmp_path / "file").write_text("newer")
    assert project.run("_build", "c").stderr == b""
    project.out("_build", "--refresh", "c")
    assert (project.image("c") / "f").read_text() == "newer"


def test_a_server_that_never_answers_is_given_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "WITHOUT_A_BYTE_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://user:secret@127.0.0.1:{silent.getsockname()[1]}/x"
        fetcher = Fetcher(ProjectFiles(tmp_path), Settings(), tmp_path / "cache")
        with pytest.raises(PreparationError, match="3 attempts") as caught:
            fetcher.file(url)
    assert "127.0.0.1" in str(caught.value) and "secret" not in str(caught.value)


def test_what_takes_long_to_fetch_is_no_leftover(project: ProjectFolder) -> None:
    store = Store(project.root / ".vagga")
    store.create()

    def fetch(to: Path) -> None:
        to.mkdir()
        for place in store.cache.rglob(".tmp.*"):
            os.utime(place, (1, 1))  # nothing has come for long
        assert store.leftovers() == []

    assert Fetcher(ProjectFiles(project.root), Settings(), store.cache).kept("images/large", fetch).is_dir()


@contextlib.contextmanager
def git_daemon(base: Path, project: ProjectFolder) -> Iterator[str]:
    words = ["git", "daemon", "--export-all", "--listen=127.0.0.1", f"--base-path={base}", str(base)]
    with project.in_network(
        lambda: subprocess.Popen(words, stderr=subprocess.DEVNULL, start_new_session=True)
    ) as process:
        wait_until(lambda: project.answers(9418))
        yield "git://127.0.0.1"
        os.killpg(process.pid, signal.SIGTERM)


@pytest.mark.slow
def test_git_gives_a_tree_by_branch_tag_and_commit(project: ProjectFolder, own_network: int, tmp_path: Path) -> None:
    project.network = own_network
    source = tmp_path / "repo"
    source.mkdir()

    def git(*words: str) -> str:
        names = {f"GIT_{who}_{what}": "t@t" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")}
        environ = {**os.environ, **names, "HOME": str(tmp_path)}
        return subprocess.run(
            ["git", *words], cwd=source, env=environ, capture_output=True, check=True, text=True
        ).stdout

    git("init", "--quiet", "--initial-branch=main")
    for number in ("1", "2"):
        (source / "version").write_text(number)
        (source / "sub").mkdir(exist_ok=True)
        (source / "sub/file").write_text(number)
        git("add", ".")
        git("commit", "--quiet", "-m", number)
        git("tag", f"v{number}")
    first = git("rev-parse", "v1").strip()
    outside = tmp_path / "outside"  # as the host sees it; in the image the link leads to nothing
    outside.mkdir()
    (project.root / "planted/default").mkdir(parents=True)
    (project.root / "planted/default/sub").symlink_to(outside)
    with git_daemon(tmp_path, project) as address:
        steps = "".join(
            f"    - !Git {{ url: {address}/repo, path: /{name}{f', revision: {revision}' if revision else ''} }}\n"
            for name, revision in (("default", ""), ("branch", "main"), ("tag", "v1"), ("commit", first))
        )
        project.settings = "{}"
        project.config("containers:\n  c:\n    setup:\n    - !Copy { source: /work/planted, path: / }\n" + steps)

        def versions() -> list[str]:
            names = ("default", "branch", "tag", "commit")
            assert not (project.image("c") / "default/.git").exists()
            return [(project.image("c") / name / "version").read_text() for name in names]

        project.out("_build", "c")
        assert versions() == ["2", "2", "1", "1"]
        assert (project.image("c") / "default/sub/file").read_text() == "2" and os.listdir(outside) == []
        (source / "version").write_text("3")
        git("commit", "--quiet", "-am", "3")
        project.out("_build", "--force", "c")
        assert versions() == ["2", "2", "1", "1"]
        project.out("_build", "--refresh", "c")
        assert versions() == ["3", "3", "1", "1"]


@pytest.fixture(scope="module")
def tiny_base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a system that can run a few programs."""
    root = tmp_path_factory.mktemp("base")
    copy_programs(root, ("sh", "cat", "ls", "true"))
    (root / "etc").mkdir()
    (root / "etc/os-release").write_text("ID=alpine\nVERSION_ID=3.19.1\n")
    return root


def packed(root: Path) -> bytes:
    return subprocess.run(["tar", "-C", root, "-cz", "."], capture_output=True, check=True).stdout


@pytest.mark.slow
def test_bases_of_alpine_and_ubuntu_are_checked_and_unpacked(
    project: ProjectFolder, server: Server, tmp_path: Path, tiny_base: Path
) -> None:
    content, machine = packed(tiny_base), platform.machine()
    alpine = tmp_path / f"v3.19/releases/{machine}"
    alpine.mkdir(parents=True)
    (alpine / "root.tar.gz").write_bytes(content)
    digest = hashlib.sha256(content).hexdigest()
    flavors = [
        {"flavor": "alpine-virt", "file": "no"},
        {"flavor": "alpine-minirootfs", "file": "root.tar.gz", "sha256": digest},
    ]
    (alpine / "latest-releases.yaml").write_text(json.dumps(flavors))
    ubuntu = tmp_path / "jammy/release"
    ubuntu.mkdir(parents=True)
    name = "ubuntu-base-22.04.{}-base-" + {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine) + ".tar.gz"
    (ubuntu / name.format(10)).write_bytes(content)
    (ubuntu / "SHA256SUMS").write_text(f"{'0' * 64} *{name.format(9)}\n{digest} *{name.format(10)}\n")
    project.settings = f"{{ alpine-mirror: '{server.url}', ubuntu-base-mirror: '{server.url}' }}"
    project.config("""\
        containers:
          a: { setup: [!Alpine v3.19, !Sh 'ls / > /seen'] }
          u: { setup: [!Ubuntu jammy, !Sh 'ls / > /seen'] }
    """)
    project.out("_build", "a", "u")
    assert (project.image("a") / "seen").read_text() and (project.image("u") / "usr/sbin/policy-rc.d").exists()
    assert (project.image("a") / "etc/apk/repositories").read_text().startswith(f"{server.url}/v3.19/main\n")
    project.config("containers: { a: { setup: [!Alpine 3.19] } }")
    result = project.run("_build", "a")
    assert result.returncode == 126 and b"v3.19" in result.stderr
    flavors[1]["sha256"] = "0" * 64
    (alpine / "latest-releases.yaml").write_text(json.dumps(flavors))
    project.config("containers: { a: { setup: [!Alpine v3.19] } }")
    result = project.run("_build", "--refresh", "a")
    assert result.returncode == 121 and b"Hashsum mismatch" in result.stderr


def test_an_image_in_oci_form_gives_its_tree_again(project: ProjectFolder, tiny_base: Path, tmp_path: Path) -> None:
    """By skopeo: an archive that vagga has written, and a layout with a second layer that removes things."""
    shutil.copytree(tiny_base, project.root / "base", symlinks=True)
    project.write("base/gone", "x")
    project.write("base/dir/old", "x")
    project.config("containers: { c: { setup: [!Copy { source: /work/base, path: / }], environ: { A: from-image } } }")
    project.out("_pack_image", "--format", "oci-archive", "-f", "c.tar", "c")
    project.out("_pack_image", "--format", "oci", "-f", "layout", "c")
    add_layer(project.root / "layout", {".wh.gone": b"", "dir/.wh..wh..opq": b"", "dir/new": b"n"})
    project.config("""\
        containers:
          c: { setup: [!Copy { source: /work/base, path: / }], environ: { A: from-image } }
          again: { setup: [!Image oci-archive:c.tar, !Sh 'echo $A > /tmp/x; [ "$A" = from-image ]'] }
          changed: { setup: [!Image oci:layout] }
    """)
    project.out("_build", "c", "again", "changed")
    lines = [(project.image(name).parent / "files").read_text().splitlines() for name in ("c", "again")]
    plain = [{tuple(field for n, field in enumerate(line.split()) if n != 4) for line in found} for found in lines]
    assert plain[0] == plain[1], "all but times"
    changed = project.image("changed")
    assert not (changed / "gone").exists() and os.listdir(changed / "dir") == ["new"]


def add_layer(layout: Path, members: dict[str, Any]) -> None:
    """What another program would put on top."""
    blobs = layout / "blobs/sha256"

    def add(content: bytes) -> dict[str, Any]:
        digest = hashlib.sha256(content).hexdigest()
        (blobs / digest).write_bytes(content)
        return {"digest": f"sha256:{digest}", "size": len(content)}

    def read(described: dict[str, Any]) -> dict[str, Any]:
        return dict(json.loads((blobs / described["digest"][7:]).read_text()))

    index = json.loads((layout / "index.json").read_text())
    manifest = read(index["manifests"][0])
    config = read(manifest["config"])
    config["config"]["Env"].append("ODD")  # other builders let it pass
    layer = make_tar(members)
    config["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(layer).hexdigest()}")
    manifest["layers"].append({"mediaType": "application/vnd.oci.image.layer.v1.tar", **add(layer)})
    manifest["config"] |= add(json.dumps(config).encode())
    index["manifests"][0] |= add(json.dumps(manifest).encode())
    (layout / "index.json").write_text(json.dumps(index))


@pytest.mark.slow
def test_two_builds_at_different_times_are_equal_to_the_byte(project: ProjectFolder) -> None:
    archive = make_tar({"d/f": b"x", "d/g": special(tarfile.LNKTYPE, "d/f")})
    found = []
    with own_project() as other:
        for place in (project, other):
            (place.root / "a.tar").write_bytes(archive)
            place.write("src/f", "x")
            place.config("""\
                containers:
                  c:
                    setup:
                    - !Debian bookworm
                    - !Install [bc]
                    - !Text { /t: text }
                    - !Copy { source: /work/src, path: /src }
                    - !Tar { url: ./a.tar, path: /a }
            """)
            found.append(hashlib.sha256(place.run("_pack_image", "c").stdout).hexdigest())
            time.sleep(1.1)
        assert project.image("c").parent.name == other.image("c").parent.name
    assert found[0] == found[1]
