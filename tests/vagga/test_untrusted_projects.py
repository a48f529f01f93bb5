"""An untrusted project, including its `.vagga`, cannot reach files outside of itself."""

from __future__ import annotations

import hashlib
import json
import os
import stat
import tarfile
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from manor.host.kernel.files import remove_tree
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.oci_layout import read_layout
from tests.vagga.projects import ProjectFolder, copy_programs

Tiny = Callable[..., ProjectFolder]

pytestmark = pytest.mark.system

SECRET = "hunter2"


def moved_outside(place: Path, home: Path) -> Path:
    """What a stranger would have planted: a link to the same thing somewhere else, where there is a secret, too."""
    outside = home / "outside"
    place.rename(outside)
    place.symlink_to(outside)
    return outside


@pytest.mark.parametrize("part", ["", "root"])
@pytest.mark.slow
def test_an_image_that_is_a_link_is_not_run(tiny: Tiny, part: str) -> None:
    """With a mount point that the image lacks an overlay becomes its root."""
    project = tiny(
        rest="""\
        commands:
          plain: !Command { container: tiny, run: [cat, /secret] }
          overlay: !Command { container: tiny, run: [cat, /secret], volumes: { /not/there: !Tmpfs } }
        """
    )
    assert project.run("overlay").returncode == 1
    outside = moved_outside(project.image("tiny").parent / part, project.home)
    (outside / ("" if part else "root") / "secret").write_text(SECRET)
    for command in ("plain", "overlay"):
        result = project.run(command)
        assert result.returncode == 121 and b"is a link" in result.stderr and result.stdout == b""
    project.out("_clean", "--everything")
    assert project.run("overlay").returncode == 1 and (outside / ("" if part else "root") / "secret").exists()


def test_a_link_inside_a_layer_is_not_followed_when_an_image_is_made(tiny: Tiny) -> None:
    project = tiny(
        steps="- !Sh 'mkdir /deep; echo own > /deep/file'",
        containers="top: { setup: [!Container tiny, !Text { /more: x }] }",
    )
    project.out("_build", "tiny")
    [deep] = (project.root / ".vagga/.layers").glob("*/diff/deep")
    outside = moved_outside(deep, project.home)
    (outside / "file").unlink()
    (outside / "file").write_text(SECRET)
    result = project.run("_build", "top")
    assert result.returncode == 121 and b"symbolic link" in result.stderr
    assert not [name for name in project.roots if name.startswith("top")]


def test_a_volume_that_is_a_link_is_not_mounted(tiny: Tiny) -> None:
    project = tiny(
        rest="""\
        commands:
          bound: !Command { container: tiny, run: 'echo x > /v/made', volumes: { /v: !BindRW /work/link } }
          kept: !Command { container: tiny, run: 'echo x > /v/made', volumes: { /v: !Persistent box } }
        """
    )
    project.out("_build", "tiny")
    outside = project.home / "outside"
    outside.mkdir()
    for place in ("link", ".vagga/.volumes/box"):
        (project.root / place).symlink_to(outside)
    for command, said in (("bound", "leads out of the project"), ("kept", "symbolic link")):
        result = project.run(command)
        assert (result.returncode, said in result.stderr.decode()) == (124, True), result.stderr.decode()
    assert os.listdir(outside) == []


@pytest.mark.parametrize(
    "steps",
    [
        "- !Sh 'ln -s OUTSIDE /there'\n- !Build { container: tiny, source: /made, path: / }",
        "- !Sh 'ln -s OUTSIDE /there'\n- !Tar { url: ./there.tar }",
        "- !Text { /etc/os-release: ID=debian, /var/lib/x: }\n- !Repo main\n- !Sh 'ln -s OUTSIDE /var/lib/dpkg'",
    ],
)
def test_no_step_touches_what_a_link_of_the_image_leads_to(tiny: Tiny, steps: str) -> None:
    """Steps that vagga does itself see the host, where the same path is something else."""
    project = tiny(steps="- !Sh 'mkdir -p /made/there; echo new > /made/there/file; chmod 777 /made/there'")
    outside = project.home / "outside"
    outside.mkdir(0o700)
    (outside / "status-old").write_text("kept")
    with tarfile.open(project.root / "there.tar", "w") as archive:
        entry = tarfile.TarInfo("there")
        entry.type, entry.mode = tarfile.DIRTYPE, 0o777
        archive.addfile(entry)
    text = textwrap.indent(f"- !Container tiny\n{steps}\n".replace("OUTSIDE", str(outside)), "    ")
    project.write("vagga.yaml", (project.root / "vagga.yaml").read_text() + f"  top:\n    setup:\n{text}")
    project.run("_build", "top")
    assert os.listdir(outside) == ["status-old"] and stat.S_IMODE(outside.stat().st_mode) == 0o700


@pytest.mark.parametrize(
    ("link", "step"),
    [
        ("link", "!Download { url: ./link, path: /seen }"),
        (f".vagga/.cache/downloads/{hashlib.sha256(b'http://127.0.0.1:9/').hexdigest()}",
         "!Download { url: 'http://127.0.0.1:9/', path: /seen }"),
        (".vagga/.cache/shared/box", "!CacheDirs { /box: box }, !Sh 'cp /box /seen || cp /box/* /seen'"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("is_directory", [False, True])
def test_no_step_reads_what_a_link_of_the_project_leads_to(
    tiny: Tiny, link: str, step: str, is_directory: bool
) -> None:
    project = tiny(containers=f"top: {{ setup: [!Container tiny, {step}] }}")
    project.settings = "{}"
    outside = project.home / "outside"
    outside.mkdir()
    (outside / "secret").write_text(SECRET)
    place = project.root / link
    place.parent.mkdir(parents=True, exist_ok=True)
    place.symlink_to(outside if is_directory else outside / "secret")
    result = project.run("_build", "top")
    assert result.returncode in (121, 126) and b" link" in result.stderr, result.stderr.decode()
    assert not [name for name in project.roots if name.startswith("top")]


def test_a_layer_cannot_name_files_behind_its_own_links(tiny: Tiny) -> None:
    """Its list is as much a stranger's as its files. `!` sorts before `.`, so the link would be there first."""
    project = tiny(steps="- !Sh 'ln -s OUTSIDE /!out'", containers="top: { setup: [!Container tiny, !Text { /x: y }] }")
    outside = project.home / "outside"
    outside.mkdir()
    project.write("vagga.yaml", (project.root / "vagga.yaml").read_text().replace("OUTSIDE", str(outside)))
    project.out("_build", "tiny")
    first = json.loads((project.image("tiny").parent / "meta.json").read_text())["layers"][0]
    layer = project.root / ".vagga/.layers" / first
    (layer / "diff/!out").mkdir()
    (layer / "diff/!out/planted").write_text("x")
    line = next(line for line in (layer / "files").read_text().splitlines() if line.startswith("f "))
    with (layer / "files").open("a") as files:
        files.write(f"{line.rpartition(' ')[0]} ./!out/planted\n")
    result = project.run("_build", "top")
    assert result.returncode == 121 and b"which vagga never writes" in result.stderr
    assert os.listdir(outside) == []


def test_no_program_changes_what_vagga_works_on(tiny: Tiny) -> None:
    """Whoever exchanged a directory of an unfinished image for a link had vagga write thousands of files behind it."""
    change = "cat {0}/tiny/etc/group && ! touch {0}/.roots/made && ! mv {0} {0}.away && ! rm -r {0}/.steps"
    project = tiny(
        containers=f"top: {{ setup: [!Container tiny, !Sh '{change.format('/work/.vagga')}'] }}",
        rest=f"""\
        commands:
          plain: !Command {{ container: tiny, run: '{change.format("/work/.vagga")}' }}
          again: !Command {{ container: tiny, run: '{change.format("/v/.vagga")}', volumes: {{ /v: !BindRW /work }} }}
          part: !Command {{ container: tiny, run: '{change.format("/v")}', volumes: {{ /v: !BindRW /work/.vagga }} }}
          kept: !Command {{ container: tiny, run: 'echo x > /v/made', volumes: {{ /v: !Persistent box }} }}
        """,
    )
    copy_programs(project.root / "tiny", ["mv"])
    for command in ("plain", "again", "part"):
        result = project.run(command)
        assert (result.returncode, result.stdout) == (0, b"root:x:0:\n"), result.stderr.decode()
        assert result.stderr.count(b"Read-only file system") >= 2
    project.out("kept")
    project.out("_build", "top")
    assert not (project.root / ".vagga/.roots/made").exists()


@pytest.mark.parametrize(
    "step",
    [
        "!Copy { source: /work/tiny, path: /work/out }",
        "!Build { container: tiny, source: /bin, path: /work/out }",
        "!Text { /work/out/file: x }",
        "!Remove /work/tiny",
    ],
)
def test_no_step_of_vagga_itself_writes_to_the_project(tiny: Tiny, step: str) -> None:
    """Commands work there, too, and could exchange a directory for a link meanwhile."""
    project = tiny(containers=f"top: {{ setup: [!Container tiny, {step}] }}")
    result = project.run("_build", "top")
    assert result.returncode == 121 and b"is in the project" in result.stderr, result.stderr.decode()
    assert (project.root / "tiny").exists() and not (project.root / "out").exists()


def test_a_mirror_cannot_bring_a_source_of_its_own(tiny: Tiny) -> None:
    """mmdebstrap runs what packages bring with the user's rights, so their signatures are the wall."""
    project = tiny(
        containers='deb: { setup: [!Debian { codename: sid, mirror: "http://a\\ndeb [trusted=yes] http://b" }] }'
    )
    result = project.run("_list")
    assert result.returncode == 126 and b"is not a valid URL" in result.stderr
    tiny()
    project.write(".vagga.settings.yaml", 'debian-mirror: "http://a sid main\\ndeb [trusted=yes] http://b"')
    result = project.run("_list")
    assert result.returncode == 126 and b"is not a valid URL" in result.stderr


def test_a_planted_layout_names_no_files_outside(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("{}")
    layout = tmp_path / "layout"
    (layout / "blobs/sha256").mkdir(parents=True)
    (layout / "blobs/sha256" / ("0" * 64)).symlink_to(tmp_path / "secret")
    for name, said in (("../../../secret", "is not a digest"), ("0" * 64, "is a link")):
        (layout / "index.json").write_text(json.dumps({"manifests": [{"digest": f"sha256:{name}"}]}))
        with pytest.raises(PreparationError, match=said):
            read_layout(layout)


@pytest.mark.parametrize("link", [".roots", ".volumes", ".cache", ".cache/downloads", ".layers"])
def test_cleaning_deletes_nothing_behind_a_link(tiny: Tiny, link: str) -> None:
    project = tiny()
    project.settings = "{}"
    project.out("_build", "tiny")
    old = project.home / "documents/thesis/chapter"
    old.mkdir(parents=True)
    for place in (old, old.parent):
        os.utime(place, (1, 1))
    place = project.root / ".vagga" / link
    remove_tree(place)
    place.symlink_to(project.home / "documents")
    for action in ("--old", "--unused", "--unused-volumes", "--everything"):
        project.run("_clean", action)
        assert old.exists(), action
