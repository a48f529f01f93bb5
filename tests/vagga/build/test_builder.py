"""Building images: steps, the build cache, parallel builds, export and garbage collection."""

from __future__ import annotations

import io
import json
import os
import shutil
import signal
import stat
import subprocess
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from manor.host.kernel import mounts
from manor.host.kernel.files import remove_tree
from manor.vagga.image_store.file_index import read_entries
from manor.vagga.image_store.layers import normalize_layer, walk_files
from manor.vagga.image_store.store import locked
from tests.vagga.oci_images import layer, write_layout
from tests.vagga.projects import BUSY_PROGRAMS, ProjectFolder, copy_programs, make_tiny, processes_in
from tests.waiting import wait_until

Tiny = Callable[..., ProjectFolder]

pytestmark = pytest.mark.system


def leftovers(project: ProjectFolder) -> list[str]:
    base = project.root / ".vagga"
    return [name for part in (".roots", ".layers") for name in os.listdir(base / part) if name.startswith(".tmp.")]


def test_an_image_is_named_by_its_content(tiny: Tiny) -> None:
    project = tiny()
    name = project.out("_build", "tiny").strip()
    assert os.readlink(project.root / ".vagga/tiny") == f".roots/{name}/root"
    meta = json.loads((project.root / f".vagga/.roots/{name}/meta.json").read_text())
    assert name == f"tiny.{meta['identity'][:8]}"
    assert meta["version"][:8] == project.out("_version_hash", "-s", "tiny").strip()
    again = project.run("_build", "tiny")
    assert again.stdout.decode().strip() == name and again.stderr == b"", "nothing runs, so there is nothing to tell"
    assert (project.root / ".vagga/.gitignore").read_text() == "*\n"
    assert read_entries(project.image("tiny").parent / "files") == normalize_layer(project.image("tiny"), 1)
    other = project.root.parent / "elsewhere"
    shutil.copytree(project.root, other, ignore=shutil.ignore_patterns(".vagga"))
    elsewhere = ProjectFolder(other, project.home, project.settings)
    assert elsewhere.out("_build", "tiny").strip() == name
    elsewhere.write("tiny/more", "x")
    assert elsewhere.out("_build", "tiny").strip() != name


def test_a_changed_step_leaves_those_before_it_alone(tiny: Tiny) -> None:
    steps = [f"- !Sh 'echo {n} >> /log; date +%s%N >> /log'" for n in range(1, 11)]
    project = tiny(steps="\n".join(steps))
    project.out("_build", "tiny")
    before = (project.image("tiny") / "log").read_text().split()
    tiny(steps="\n".join([*steps[:8], "- !Sh 'echo new >> /log'", steps[9]]))
    project.out("_build", "tiny")
    after = (project.image("tiny") / "log").read_text().split()
    assert after[:16] == before[:16] and after[16] == "new"
    timings = (project.image("tiny").parent / "timings.log").read_text().splitlines()
    assert ["cached" in line for line in timings] == [True] * 10 + [False] * 3


def test_two_containers_built_at_once_share_their_first_steps(tiny: Tiny) -> None:
    steps = "".join(f"- !Sh 'echo {n} >> /work/ran; sleep 0.1'\n" for n in range(4))
    project = tiny(steps=steps, containers="other:\n  setup:\n")
    text = (project.root / "vagga.yaml").read_text()
    setup = text[text.index("    setup:") : text.index("  other:")]
    project.write("vagga.yaml", text[: text.index("  other:")] + "  other:\n" + setup + "    - !Text { /own: x }\n")
    with project.start("_build", "tiny", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as first:
        project.out("_build", "other")
        assert first.wait(timeout=60) == 0
    assert (project.root / "ran").read_text().split() == ["0", "1", "2", "3"]


@pytest.mark.slow
def test_a_failed_step_is_named_and_the_next_build_begins_there(tiny: Tiny) -> None:
    project = tiny(steps="- !Text { /before: x }\n- !Sh exit 3\n- !Text { /after: x }\n")
    result = project.run("_build", "tiny")
    told = result.stderr.decode()
    assert result.returncode == 121
    assert "container `tiny`, step 4/5 Sh exit 3: " in told and "exited with status 3" in told
    assert "vagga _run --step 3 tiny sh" in told
    assert not project.roots
    assert "before" in project.out("_run", "--step", "3", "tiny", "ls", "/")
    tiny(steps="- !Text { /before: x }\n- !Sh 'true'\n- !Text { /after: x }\n")
    told = project.run("_build", "tiny").stderr.decode()
    assert "3/5" not in told and "4/5 Sh true" in told
    result = project.run("_run", "tiny", "ls", "/nothing")
    assert result.returncode != 0


@pytest.mark.slow
def test_a_step_sees_its_variables_an_empty_input_and_one_output(tiny: Tiny) -> None:
    project = tiny(
        steps="""\
        - !Env { A: one, B: "two words" }
        - !Sh 'echo "$A $B $HOME $TERM $LANG" > /seen; cat > /input; env > /env; echo aside >&2; id -u; pwd'
        """
    )
    result = project.run("_build", "tiny", environ={"SECRET": "caller"})
    assert result.returncode == 0 and result.stdout.count(b"\n") == 1
    assert b"aside\n" in result.stderr and b"0\n" in result.stderr and b"/work\n" in result.stderr
    root = project.image("tiny")
    assert (root / "seen").read_text() == "one two words /tmp dumb C.UTF-8\n"
    assert (root / "input").read_text() == "" and "SECRET" not in (root / "env").read_text()
    tiny(steps="- !Sh |\n    false\n    true\n")
    assert project.run("_build", "tiny").returncode == 121
    tiny(steps="- !Cmd [frobnicate, -x]")
    told = project.run("_build", "tiny").stderr.decode()
    assert "`frobnicate -x`: frobnicate: No such file" in told and "PATH=/usr/local/sbin:" in told


def test_processes_a_step_leaves_behind_are_gone_before_the_next(tiny: Tiny) -> None:
    leave = "- !Sh 'trap \"\" TERM HUP; (while :; do sleep 0.1; done) & echo left'"
    project = tiny(steps=f"{leave}\n- !Sh 'ps ax > /seen'")
    project.out("_build", "tiny")
    assert "sleep" not in (project.image("tiny") / "seen").read_text()


def test_a_step_is_shut_in(tiny: Tiny) -> None:
    """It sees no process of the host, and can change neither its mounts nor the kernel's settings."""
    project = tiny(
        steps="""\
        - !Sh '! ls /proc/1/root/'
        - !Sh '[ "$(cat /proc/1/comm)" = manor-init ]'
        - !Sh '! (true > /proc/sys/kernel/core_pattern) 2>/dev/null'
        - !Sh '! mount -o remount,rw /sys 2>/dev/null'
        """,
        rest="""\
        commands:
          look: !Command
            container: tiny
            run: '! ls /proc/1/root/ && ! (true > /proc/sys/kernel/core_pattern) && ! mount -o remount,rw /'
        """,
    )
    project.out("look")  # to open the setting is enough: if it can be written, the host keeps it


def test_steps_have_default_signals_and_a_command_those_of_its_caller(tiny: Tiny) -> None:
    look = "while read a b; do [ $a != SigIgn: ] || echo $b; done < /proc/self/status"
    project = tiny(
        steps=f"- !Sh '{look} > /ignored'", rest=f"commands:\n  look: !Command {{ container: tiny, run: '{look}' }}\n"
    )

    def ignore() -> None:
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGPIPE):
            signal.signal(number, signal.SIG_IGN)

    with project.start("look", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, preexec_fn=ignore) as process:
        assert process.stdout is not None
        seen = int(process.stdout.read().split()[-1], 16)
    inside = int((project.image("tiny") / "ignored").read_text(), 16)
    assert inside == 0
    assert all(seen & 1 << number - 1 for number in (signal.SIGINT, signal.SIGHUP))


def test_copied_files_get_the_modes_and_owners_asked_for(tiny: Tiny) -> None:
    project = tiny(
        steps="""\
        - !Copy { source: /work/src, path: /plain }
        - !Copy { source: /work/src, path: /kept, preserve-permissions: true }
        - !Copy { source: /work/src, path: /owned, owner-uid: 1, owner-gid: 2, attributes: { text: "600 3:4" } }
        - !Copy { source: /work/src/run, path: /deep/name }
        - !Sh 'stat -c "%a %u:%g %n" /plain /plain/* /kept/* /owned/* /deep/name > /seen'
        """
    )
    project.write("src/run", "x", mode=0o700)
    project.write("src/text", "x", mode=0o660)
    project.out("_build", "tiny")
    root = project.image("tiny")
    assert (root / "seen").read_text().splitlines() == [
        "755 0:0 /plain", "755 0:0 /plain/run", "644 0:0 /plain/text", "700 0:0 /kept/run", "660 0:0 /kept/text",
        "755 1:2 /owned/run", "600 3:4 /owned/text", "755 0:0 /deep/name",
    ]  # fmt: skip
    assert (root / "plain/run").stat().st_mtime == 1


def test_the_promised_paths_exist_and_no_others(tiny: Tiny) -> None:
    project = tiny(
        steps="""\
        - !Sh 'umask 077; touch /tmp/x /removed; mkdir -p /emptied /etc; touch /emptied/x'
        - !EnsureDir /ensured/deep
        - !EmptyDir /emptied
        - !Remove /removed
        - !CacheDirs { /var/cache/own: manor-test }
        - !Sh 'touch /emptied/later /tmp/y /removed; echo x > /var/cache/own/kept; rm -r /ensured'
        """,
        containers="on-top: { setup: [!Container tiny, !Sh 'touch /emptied/x /removed; cat /var/cache/own/kept'] }",
    )
    project.out("_build", "on-top")
    for name in ("tiny", "on-top"):
        root = project.image(name)
        assert os.listdir(root / "emptied") == os.listdir(root / "tmp") == os.listdir(root / "ensured/deep") == []
        assert not (root / "removed").exists() and os.listdir(root / "var/cache/own") == []
        modes = {entry: stat.S_IMODE((root / entry).stat().st_mode) for entry in ("dev", "proc", "run", "work", "etc")}
        assert set(modes.values()) == {0o755} and stat.S_IMODE((root / "tmp").stat().st_mode) == 0o1777
        assert (root / "etc/resolv.conf").read_text() == (root / "etc/hosts").read_text() == ""


def test_run_as_is_who_it_says(tiny: Tiny) -> None:
    project = tiny(
        steps="""\
        - !Sh 'mkdir -m 777 /out'
        - !RunAs
          { script: 'id -u; id -G; touch /out/a', user-id: 7, group-id: 8, supplementary-gids: [9], work-dir: / }
        - !RunAs { script: 'cat /proc/net/dev > /out/net', user-id: 7, isolate-network: true }
        """
    )
    said = project.run("_build", "tiny").stderr.decode()
    assert "\n7\n" in said and "\n8 9\n" in said
    root = project.image("tiny")
    assert (root / "out/a").stat().st_uid == 7 and (root / "out/a").stat().st_gid == 8
    assert [line.split(":")[0].strip() for line in (root / "out/net").read_text().splitlines()[2:]] == ["lo"]


@pytest.mark.slow
def test_ten_containers_on_each_other_copy_no_data(tiny: Tiny) -> None:
    chain = "\n".join(
        f"c{n}: {{ setup: [!Container {f'c{n - 1}' if n else 'tiny'}, !Text {{ /n{n}: x }}] }}" for n in range(10)
    )
    project = tiny(containers=chain)
    project.out("_build", "tiny")
    base = project.root / ".vagga"
    used = int(subprocess.run(["du", "-sk", base], capture_output=True, check=True).stdout.split()[0])
    project.out("_build", "c9")
    now = int(subprocess.run(["du", "-sk", base], capture_output=True, check=True).stdout.split()[0])
    assert now - used < 10 * 1024
    assert (project.image("c9") / "n0").exists() and (project.image("c9") / "bin/sh").exists()


def seen(root: Path) -> dict[str, object]:
    """Everything below a directory: kind, mode, owners, size, time, target or content, attributes, hard links."""
    found: dict[str, object] = {}
    first: dict[int, str] = {}
    for path, status in walk_files(root):
        place, is_directory = root / path, stat.S_ISDIR(status.st_mode)
        content: object = None if is_directory else os.readlink(place) if place.is_symlink() else place.read_bytes()
        named = [name for name in os.listxattr(place, follow_symlinks=False) if name.startswith("security.")]
        attributes = [(name, os.getxattr(place, name, follow_symlinks=False)) for name in named]
        link = path if is_directory else first.setdefault(status.st_ino, path)
        found[path] = (status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns, content, attributes, link)
    return found


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("directories", [10, pytest.param(200, marks=[pytest.mark.slow, pytest.mark.example])])
def test_an_image_of_many_files_takes_no_room_beside_its_layers(project, tmp_path, directories):
    """And it is what the kernel shows of them."""
    with tarfile.open(project.root / "many.tar", "w") as archive:
        for number in range(200 * directories):
            entry = tarfile.TarInfo(f"{number % directories}/{number}")
            content = f"{number}\n".encode() * 150
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    copy_programs(project.root / "tiny", (*BUSY_PROGRAMS, "setcap"))
    change = "cd /many/7; chown 3:4 7; chmod 4751 207; ln 407 0; ln -s 7 1; rm -r 607 ../8; mkdir ../8; echo > ../8/2"
    project.config(f"""\
        containers:
          c:
            setup:
            - !Copy {{ source: /work/tiny, path: / }}
            - !Tar {{ url: ./many.tar, path: /many }}
            - !Sh '{change}; setcap cap_net_raw+ep 807'
    """)
    project.out("_build", "c")
    image, layers = project.image("c"), project.root / ".vagga/.layers"
    sizes = subprocess.run(["du", "-sk", layers, image], capture_output=True, check=True).stdout.split()
    assert int(sizes[2]) < 0.05 * int(sizes[0]), "a file that both have is counted once, for the layers"
    names = json.loads((image.parent / "meta.json").read_text())["layers"]
    lower = [layers / name / "diff" for name in reversed(names)]
    mounts.overlay(tmp_path, lower=lower, options={"userxattr": None})
    try:
        merged = seen(tmp_path)
    finally:
        mounts.unmount(tmp_path)
    assert len(merged) > 200 * (directories - 1) + directories and seen(image) == merged


def test_build_takes_a_file_and_a_selection_from_another_container(tiny: Tiny) -> None:
    project = tiny(
        steps="- !Sh 'mkdir -p /made/sub; cd /made; echo a > a.txt; echo b > sub/b.txt; echo c > c.bin; chmod 751 a*'",
        containers="""\
        taker:
          setup:
          - !Build { container: tiny, source: /made/a.txt, path: /one }
          - !Build { container: tiny, source: /made, path: /some, rules: ["/**/*.txt"] }
          - !Build { container: tiny, source: /made, path: /all }
        """,
    )
    project.out("_build", "taker")
    root = project.image("taker")
    assert (root / "one").read_text() == "a\n" and stat.S_IMODE((root / "one").stat().st_mode) == 0o751
    assert sorted(str(p.relative_to(root / "some")) for p in (root / "some").rglob("*")) == [
        "a.txt",
        "sub",
        "sub/b.txt",
    ]
    assert sorted(os.listdir(root / "all")) == ["a.txt", "c.bin", "sub"]
    text = (project.root / "vagga.yaml").read_text()
    project.write("vagga.yaml", text.replace("source: /made/a.txt", "source: /made/c.bin"))
    project.out("_build", "taker")
    assert (project.image("taker") / "one").read_text() == "c\n"


@pytest.mark.slow
def test_a_base_rebuilt_with_equal_content_costs_nothing(tiny: Tiny) -> None:
    top = "top: { setup: [!Container tiny, !Sh 'echo x >> /work/ran'] }"
    project = tiny(steps="- !Sh 'cat /work/input > /content'", containers=top)
    project.write("input", "same")
    project.out("_build", "top")
    project.out("_build", "--force", "tiny")
    project.out("_build", "top")
    assert (project.root / "ran").read_text() == "x\n"
    project.write("input", "other")  # which no recipe knows of
    project.out("_build", "--force", "tiny")
    assert b"top: rebuild needed\n  base tiny was rebuilt\n" in project.run("_build", "--explain", "top").stdout
    project.out("_build", "top")
    assert (project.root / "ran").read_text() == "x\nx\n"
    assert (project.image("top") / "content").read_text() == "other"


def test_after_a_forced_build_no_image_mixes_what_two_builds_have_made(tiny: Tiny) -> None:
    """Two containers share a step that gives something else each time; the second goes on from there."""
    stamp, last = "!Sh 'date +%s%N > /stamp'", "!Sh 'true'"
    containers = f"""\
        one: {{ setup: [!Container tiny, {stamp}] }}
        two: {{ setup: [!Container tiny, {stamp}, !Sh 'cp /stamp /copy', {last}] }}
    """
    project = tiny(containers=containers)
    project.out("_build", "one", "two")
    project.out("_build", "--force", "one")
    tiny(containers=containers.replace(last, "!Sh 'cp /stamp /last'"))
    project.out("_build", "two")
    assert len({(project.image("two") / name).read_text() for name in ("stamp", "copy", "last")}) == 1


@pytest.mark.slow
def test_a_forced_build_leaves_running_commands_alone(tiny: Tiny) -> None:
    project = tiny(
        steps="- !Sh 'date +%s%N > /built'",
        rest="commands:\n  hold: !Command { container: tiny, run: 'cat /built; read x; cat /built' }\n",
    )
    project.out("_build", "tiny")
    before = project.image("tiny")
    with project.start("hold", stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdin is not None and process.stdout is not None
        first = process.stdout.readline()
        project.out("_build", "--force", "tiny")
        assert project.image("tiny") != before
        assert "1 kept because in use" in project.out("_clean", "--old")
        process.stdin.write(b"\n")
        process.stdin.close()
        assert process.stdout.read() == first
    project.out("_clean", "--old")
    assert not before.exists() and project.image("tiny").exists()


@pytest.mark.parametrize("action", ["--old", "--everything"])
def test_cleaning_keeps_an_image_that_its_build_is_about_to_link(tiny: Tiny, action: str) -> None:
    project = tiny()
    project.out("_build", "tiny")
    image = project.image("tiny")
    (project.root / ".vagga/tiny").unlink()
    with locked(project.root / ".vagga/.versions/.tiny.lock"):
        assert image.parent.name not in project.out("_clean", action, "--dry-run")
        assert "1 kept because in use" in project.out("_clean", action)
    assert image.exists()
    project.out("_clean", action)
    assert not image.exists()


def test_a_dry_run_of_cleaning_creates_no_lock_file(tiny: Tiny) -> None:
    project = tiny()
    project.out("_build", "tiny")
    project.out("_clean", "--old")
    versions = project.root / ".vagga/.versions"
    before = sorted(versions.iterdir())
    project.out("_clean", "--everything", "--dry-run")
    assert sorted(versions.iterdir()) == before


@pytest.mark.slow
def test_a_file_that_a_step_makes_is_known_after_the_build(tiny: Tiny) -> None:
    project = tiny(steps="- !Sh 'echo made > /work/gen.txt'\n- !Depends gen.txt\n- !Sh 'cp /work/gen.txt /'")
    assert project.run("_version_hash", "tiny").returncode == 29
    project.out("_build", "tiny")
    assert len(project.out("_version_hash", "tiny").strip()) == 64
    assert project.run("_build", "tiny").stderr == b""
    tiny(steps="- !Depends never.txt")
    result = project.run("_build", "tiny")
    assert result.returncode == 121 and b"`never.txt` is missing" in result.stderr


def test_two_builders_of_one_image_build_it_once(tiny: Tiny) -> None:
    project = tiny(steps="- !Sh 'echo x >> /work/ran; while [ ! -e /work/go ]; do sleep 0.02; done'")
    with project.start("_build", "tiny", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as first:
        wait_until((project.root / "ran").exists)
        with project.start("_build", "tiny", stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as second:
            assert second.stderr is not None
            assert b"waiting for another process that builds or cleans container `tiny`" in second.stderr.readline()
            project.write("go", "")
            assert first.wait(timeout=60) == second.wait(timeout=60) == 0
    assert (project.root / "ran").read_text() == "x\n"


@pytest.mark.slow
def test_without_leave_to_build_the_status_is_29(tiny: Tiny) -> None:
    project = tiny(
        steps="- !Text { /v: one }", rest="commands:\n  show: !Command { container: tiny, run: [cat, /v] }\n"
    )
    for flag in ("--no-build", "--no-version-check"):
        result = project.run(flag, "show")
        assert result.returncode == 29 and "`tiny`" in result.stderr.decode()
    assert project.out("show") == "one"
    project.write("vagga.yaml", (project.root / "vagga.yaml").read_text().replace("/v: one", "/v: two"))
    result = project.run("--no-build", "show")
    assert result.returncode == 29 and " is needed" in result.stderr.decode()
    assert project.out("--no-version-check", "show") == "one"
    assert project.out("show") == "two"


@pytest.mark.slow
def test_explaining_names_what_has_changed_and_builds_nothing(tiny: Tiny) -> None:
    project = tiny(
        steps="- !Depends list.txt\n- !Copy { source: /work/src, path: /src }\n- !Text { /x: y }",
        containers="top: { setup: [!Container tiny] }",
    )
    project.write("list.txt", "a")
    project.write("src/kept", "1")
    result = project.run("_build", "--explain", "top")
    assert result.returncode == 29 and b"tiny: rebuild needed\n  never built" in result.stdout
    project.out("_build", "top")
    assert project.out("_build", "--explain", "top") == "tiny: up to date\ntop: up to date\n"
    project.write("src/new", "2")
    project.write("src/kept", "3")
    result = project.run("_build", "--explain", "top")
    told = result.stdout.decode()
    assert result.returncode == 29
    assert "step 4 of 5, Copy /work/src to /src: new added" in told and "Copy /work/src to /src: kept changed" in told
    assert "steps 1-3 are cached, steps 4-5 will run" in told and "base tiny is rebuilt first" in told
    assert json.loads(project.run("_build", "--explain", "--json", "top").stdout)[1]["rebuild"] is True
    ran = project.run("_build", "tiny").stderr.decode()
    assert "3/5" not in ran and "4/5" in ran and "5/5" in ran


def test_independent_containers_are_built_at_the_same_time(tiny: Tiny) -> None:
    """Each waits until the others have come as far; one after the other they would never end."""
    meet = "echo x >> /work/here; while [ $(cat /work/here | wc -l) -lt 4 ]; do sleep 0.02; done; echo met"
    ends = [f"{meet}; touch /{n}; exit {int(n == 2)}" for n in range(4)]
    containers = "\n".join(f"c{n}: {{ setup: [!Container tiny, !Sh '{end}'] }}" for n, end in enumerate(ends))
    project = tiny(containers=containers)
    project.out("_build", "tiny")
    result = project.run("_build", "-j", "4", "c0", "c1", "c2", "c3")
    told = result.stderr.decode()
    assert result.returncode == 121 and told.count("container `c2`") == 1
    assert all(f"[c{n}] met\n" in told for n in range(4))
    assert [name.partition(".")[0] for name in project.roots] == ["c0", "c1", "c3", "tiny"]


@pytest.mark.slow
def test_as_many_steps_as_no_mount_could_name_by_their_paths(tiny: Tiny) -> None:
    project = tiny(steps="\n".join(f"- !Text {{ /many/{n}: x }}" for n in range(198)))
    project.out("_build", "tiny")
    assert len(os.listdir(project.image("tiny") / "many")) == 198


@pytest.mark.slow
def test_packing_gives_the_same_bytes_and_the_same_tree(tiny: Tiny, tmp_path: Path) -> None:
    large = "".join(f"- !Remove {path}\n" for path in ("/bin/bash", "/lib", "/lib64", "/usr"))  # to be packed ten times
    project = tiny(steps=f"- !Sh 'ln /bin/sh /bin/again; chown 3:4 /bin/cat'\n- !Text {{ /text: x }}\n{large}")
    for flag, suffix in (("", "tar"), ("-z", "tar.gz"), ("-J", "tar.xz"), ("--zstd", "tar.zst")):
        words = ["_pack_image", *([flag] if flag else []), "tiny"]
        first = project.run(*words).stdout
        project.out("_pack_image", *([flag] if flag else []), "-f", str(tmp_path / suffix), "tiny")
        assert first == (tmp_path / suffix).read_bytes() and len(first) > 1000
    (tmp_path / "out").mkdir()
    subprocess.run(
        ["tar", "-xf", tmp_path / "tar", "-C", tmp_path / "out", "--same-owner", "--numeric-owner", "-p"], check=True
    )
    assert normalize_layer(tmp_path / "out", 1) == read_entries(project.image("tiny").parent / "files")
    project.out("_pack_image", "--format", "oci-archive", "-f", str(tmp_path / "oci"), "tiny")
    project.out("_pack_image", "--format", "oci-archive", "-f", str(tmp_path / "oci2"), "tiny")
    assert (tmp_path / "oci").read_bytes() == (tmp_path / "oci2").read_bytes()


def test_an_image_in_a_directory_replaces_only_its_like(tiny: Tiny) -> None:
    project = tiny()
    for place, status in (("new", 0), ("new", 0), (".", 122), ("tiny", 122)):
        before = sorted(os.listdir(project.root / "tiny"))
        assert project.run("_pack_image", "--format", "oci", "-f", place, "tiny").returncode == status, place
        assert sorted(os.listdir(project.root / "tiny")) == before and (project.root / "vagga.yaml").exists()
    assert sorted(os.listdir(project.root / "new")) == ["blobs", "index.json", "oci-layout"]


@pytest.mark.slow
def test_cleaning_removes_its_share_only(tiny: Tiny) -> None:
    volume = "v: !Command { container: tiny, run: [true], volumes: { /a: !Persistent named } }"
    broken = "broken: { setup: [!Copy { source: /work/outside, path: / }] }"
    project = tiny(steps="- !Text { /v: one }", containers=broken, rest=f"commands:\n  {volume}\n")
    project.settings = "{}"  # a cache of its own, in which nothing has grown old
    (project.root / "outside").symlink_to("/etc")
    project.out("v")
    old = project.image("tiny")
    project.write("vagga.yaml", (project.root / "vagga.yaml").read_text().replace("/v: one", "/v: two"))
    project.out("_build", "tiny")
    layers = set(os.listdir(project.root / ".vagga/.layers"))
    assert str(old.parent) in project.out("_clean", "--old", "-n") and old.exists()
    assert "kept" not in project.out("_clean", "--old", "--at-least", "1h") and old.exists()
    assert project.out("_clean", "--old").startswith(("2 removed", "3 removed", "4 removed"))
    assert not old.exists() and project.image("tiny").exists()
    assert set(os.listdir(project.root / ".vagga/.layers")) < layers
    assert project.out("_clean", "--unused").startswith("0 removed")
    (project.root / ".vagga/.volumes/forgotten").mkdir()
    project.out("_clean", "--unused-volumes")
    assert "forgotten" not in os.listdir(project.root / ".vagga/.volumes")
    assert "named" in os.listdir(project.root / ".vagga/.volumes")
    assert project.run("_clean").returncode == 122
    project.out("_clean", "--everything")
    assert not (project.root / ".vagga").exists()
    project.out("v")


def test_volumes_of_a_mixin_that_is_broken_are_kept(tiny: Tiny) -> None:
    project = tiny(rest="mixins: [more.yaml]\n")
    volumes = "{ /v: !Persistent data }"
    more = f"commands: {{ keep: !Command {{ container: tiny, run: 'echo x > /v/x', volumes: {volumes} }} }}"
    project.write("more.yaml", more)
    project.out("keep")
    for broken in (f"{more} }}", "nonsense: 1"):
        project.write("more.yaml", broken)
        result = project.run("_clean", "--unused-volumes")
        assert result.returncode == 126 and b"more.yaml" in result.stderr
    (project.root / "more.yaml").unlink()
    assert project.run("_clean", "--unused-volumes").returncode == 126
    assert (project.root / ".vagga/.volumes/data/x").exists()


def test_cleaning_everything_leaves_a_build_what_it_works_on(tiny: Tiny) -> None:
    project = tiny(steps="- !Sh 'touch /work/began; while [ ! -e /work/go ]; do sleep 0.05; done'")
    project.settings = "{}"
    with project.start("_build", "tiny", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as build:
        wait_until((project.root / "began").exists)
        cleaned = project.run("_clean", "--everything").stdout
        project.write("go", "")
        assert build.wait(timeout=120) == 0 and b"kept because in use" in cleaned


@pytest.mark.slow
def test_parts_of_the_store_may_be_deleted_and_damaged(tiny: Tiny) -> None:
    project = tiny(
        rest="""\
        commands:
          t: !Command
            { container: tiny, run: [true], write-mode: transient-overlay, volumes: { /v: !Persistent box } }
        """
    )
    project.out("t")
    for part in (".volumes", ".transient", ".steps"):
        remove_tree(project.root / ".vagga" / part)
        project.out("t")
    for content in ("{}", ""):
        (project.image("tiny").parent / "meta.json").write_text(content)
        project.out("_build", "--force", "tiny")


def test_auto_clean_removes_the_image_before(tiny: Tiny) -> None:
    project = tiny(steps="- !Text { /v: one }", options="auto-clean: true")
    project.out("_build", "tiny")
    project.write("vagga.yaml", (project.root / "vagga.yaml").read_text().replace("/v: one", "/v: two"))
    project.out("_build", "tiny")
    assert len(project.roots) == 1 and (project.image("tiny") / "v").read_text() == "two"


def test_auto_clean_applies_to_an_image_that_is_only_built_as_a_dependency(tiny: Tiny) -> None:
    project = tiny(steps="- !Text { /v: one }", options="auto-clean: true")
    project.write("vagga.local.yaml", "containers: { app: { setup: [!Container tiny], auto-clean: true } }")
    project.out("_build", "app")
    project.write("vagga.yaml", (project.root / "vagga.yaml").read_text().replace("/v: one", "/v: two"))
    project.out("_build", "app")
    assert len(project.roots) == 2 and (project.image("app") / "v").read_text() == "two"


@pytest.mark.slow
def test_auto_clean_catches_up_after_failures_and_deletes_superseded_pulls(project: ProjectFolder) -> None:
    project.settings = "{}"  # a cache of its own
    for tag in range(5):
        write_layout(project.root / f"v{tag}", [layer(f"file{tag}")], Cmd=["/app"])
        project.config(f"""
            containers:
              pinned: {{ setup: [!Image {{ reference: "oci:v0", lithos-config: false }}] }}  # not the step of `app`
              app: {{ setup: [!Image "oci:v{tag}"], auto-clean: true }}
              broken: {{ setup: [!Container app, !Sh "false"] }}
        """)
        fails = tag in (1, 2)
        assert project.run("_build", "pinned", "broken" if fails else "app").returncode == (121 if fails else 0)
    assert len(project.roots) == 2
    pulled = b"".join(path.read_bytes() for path in project.root.glob(".vagga/.cache/images/*/*"))
    assert [tag for tag in range(5) if b"file%d" % tag in pulled] == [0, 3, 4]


@pytest.mark.slow
def test_a_full_file_system_is_told_and_heals(project: ProjectFolder) -> None:
    make_tiny(project, steps="- !Sh 'i=0; while [ $i -lt 200 ]; do cat /work/block >> /big; i=$((i+1)); done'")
    (project.root / "block").write_bytes(b"x" * 100_000)
    (project.root / ".vagga").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", project.root / ".vagga"], check=True)
    try:
        result = project.run("_build", "tiny")
        assert result.returncode == 121
        assert "KiB are free); free some, for example with `vagga _clean --unused`" in result.stderr.decode()
        subprocess.run(["mount", "-o", "remount,size=200m", project.root / ".vagga"], check=True)
        project.out("_build", "tiny")
        assert leftovers(project) == []
        project.write("vagga.yaml", (project.root / "vagga.yaml").read_text() + "    - !Text { /more: x }\n")
        subprocess.run(["mount", "-o", "remount,ro", project.root / ".vagga"], check=True)
        result = project.run("_build", "tiny")
        assert result.returncode == 121
        assert "Read-only file system" in result.stderr.decode() and ".vagga" in result.stderr.decode()
    finally:
        subprocess.run(["umount", "-l", project.root / ".vagga"], check=True)


def test_a_storage_directory_holds_everything_but_links(tiny: Tiny) -> None:
    project = tiny()
    storage = project.home / "storage"
    storage.mkdir()
    project.settings = project.settings[:-1] + f", storage-dir: {storage} }}"
    project.out("_build", "tiny")
    assert sorted(os.listdir(project.root / ".vagga")) == [".gitignore", "tiny"]
    [base] = os.listdir(storage)
    assert base.startswith("project-") and project.image("tiny").is_relative_to(storage / base)
    (project.root / ".vagga/.roots").symlink_to("/etc")
    project.out("_build", "--force", "tiny")
    assert project.out("_run", "tiny", "cat", "/etc/passwd").startswith("root:")


def test_links_planted_in_the_base_directory_are_refused(tiny: Tiny) -> None:
    project = tiny()
    (project.root / ".vagga").mkdir()
    outside = project.home / "outside"
    outside.mkdir()
    (project.root / ".vagga/.cache").symlink_to(outside)
    project.settings = "{}"
    result = project.run("_build", "tiny")
    assert result.returncode == 121 and b"is a symlink, not a directory" in result.stderr
    assert os.listdir(outside) == []


def test_a_secret_is_there_while_steps_run_and_nowhere_else(tiny: Tiny) -> None:
    project = tiny(steps="- !Sh 'set +x; read secret < /run/secrets/token; echo ${#secret} > /length'")
    secret = project.home / "token"
    secret.write_text("hunter2-very-secret\n")
    project.settings = project.settings[:-1] + f", build-secrets: {{ token: {secret} }} }}"
    project.out("_build", "tiny")
    assert (project.image("tiny") / "length").read_text() == "19\n"
    found = subprocess.run(
        ["grep", "-r", "hunter2", project.root / ".vagga", project.home / ".cache"], capture_output=True
    )
    assert found.returncode == 1
    secret.write_text("changed\n")
    assert project.run("_build", "tiny").stderr == b""


def test_a_file_changed_while_it_is_copied_is_taken_as_it_was_read(tiny: Tiny) -> None:
    """The step before changes it, after versions were taken for the first time."""
    project = tiny(steps="- !Sh 'echo new > /work/src/f'\n- !Copy { source: /work/src, path: /src }")
    project.write("src/f", "old")
    project.out("_build", "tiny")
    assert (project.image("tiny") / "src/f").read_text() == "new\n"
    assert project.run("_build", "tiny").stderr == b""


def test_what_is_saved_during_a_build_is_seen_by_the_next_call(tiny: Tiny) -> None:
    """A file that the derived container copies, and vagga.yaml itself, while the base is built."""
    wait = "touch /work/began; while [ ! -e /work/go ]; do sleep 0.02; done"
    project = tiny(
        steps=f"- !Sh '{wait}'",
        containers="top: { setup: [!Container tiny, !Copy { source: /work/f, path: /f }] }",
        rest="commands:\n  show: !Command { container: top, run: 'cat /f; echo $A', environ: { A: old } }\n",
    )
    project.write("f", "old\n")
    with project.start("show", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL):
        wait_until((project.root / "began").exists)
        project.write("f", "new\n")
        project.write("vagga.yaml", (project.root / "vagga.yaml").read_text().replace("A: old", "A: new"))
        project.write("go", "")
    assert project.out("show") == "new\nnew\n"
    project.write("f", "old\n")  # nothing that was made of the new file is kept as if it were of this one
    assert project.out("show") == "old\nnew\n"


def test_a_file_changed_between_its_count_and_its_copy_is_taken_once_more(tiny: Tiny) -> None:
    """Also when a later step takes files of another container."""
    containers = """\
        top:
          setup:
          - !Container tiny
          - !Copy { source: /work/f, path: /f }
          - !Build { container: tiny, source: /etc, path: /etc2 }
    """
    project = tiny(containers=containers)
    project.write("f", "old")
    program = """if True:
        import sys
        from pathlib import Path
        from manor.vagga import entry
        from manor.vagga.steps.files import Copy
        build = Copy.build
        def late(step, guest):
            if step.path == "/f":
                Path("f").write_text("new")
            build(step, guest)
        Copy.build = late
        sys.exit(entry.main())
        """
    words = [sys.executable, "-c", program, "_build", "top"]
    subprocess.run(words, cwd=project.root, env=project.environment(), check=True)
    assert (project.image("top") / "f").read_text() == "new"
    assert project.run("_build", "top").stderr == b""


def test_only_changed_files_are_copied_again_and_the_image_is_the_same(project: ProjectFolder) -> None:
    """Even above a changed layer."""
    steps = "!Copy { source: /work/conf, path: /conf }, !Copy { source: /work/site, path: /srv/site, owner-uid: 7 }"
    project.config(f"containers: {{c: {{setup: [{steps}], auto-clean: true}}}}")
    names = ["edited", "executable", "damaged", "removed", *(f"{number % 3}/a b{number}" for number in range(30))]
    for name in names:
        project.write(f"site/{name}", "old")
    project.write("conf", "old")
    program = """if True:
        import sys
        from manor.vagga import entry
        from manor.vagga.image_store import layers
        from manor.vagga.steps import files
        def count(module, name, describe):
            function = getattr(module, name)
            setattr(module, name, lambda *args: print(describe(args[0]), flush=True) or function(*args))
        count(files, "_copy_entry", lambda found: f"copied {found.place}")
        count(layers, "_normalize_entry", lambda path: f"read {path.partition('/diff/srv/')[2]}")
        sys.exit(entry.main())
        """

    def build(*options: str) -> tuple[set[str], Path]:
        words = [sys.executable, "-c", program, "_build", *options, "c"]
        log = subprocess.run(words, cwd=project.root, env=project.environment(), capture_output=True, check=True)
        lines = log.stderr.decode().splitlines()
        copied, read = (
            {name for name in [*names, "new"] if f"{verb} site/{name}" in lines} for verb in ("copied", "read")
        )
        assert copied == read
        return copied, project.image("c")

    assert build()[0] == set(names)
    for path in ("conf", "site/edited", "site/new"):
        project.write(path, "new")
    (project.root / "site/executable").chmod(0o755)
    (project.root / "site/removed").unlink()
    (project.image("c") / "srv/site/damaged").write_text("bad")
    copied, image = build()
    assert copied - {"damaged"} == {"edited", "executable", "new"}  # an image of reflinks cannot damage its layer
    assert (image / "srv/site/damaged").read_text() == "old"
    content = seen(image)
    shutil.rmtree(project.root / ".vagga")
    assert build() == ({*names, "new"} - {"removed"}, image) and seen(image) == content
    assert build("--force")[0] == {*names, "new"} - {"removed"}


def test_a_copied_file_of_an_owner_without_a_number_inside_is_built_once(tiny: Tiny) -> None:
    project = tiny(
        options="uids: [0, 65534]\ngids: [0, 65534]\n",
        steps="- !Copy { source: /work/f, path: /f, preserve-permissions: true }",
    )
    os.chown(project.write("f", "x"), 12345, 12345)
    project.out("_build", "tiny")
    assert project.run("_build", "tiny").stderr == b""


def test_a_killed_download_of_a_base_leaves_no_tree(project: ProjectFolder) -> None:
    """In the place of mmdebstrap stands something that makes a few files and waits."""
    project.settings = "{}"
    fake = project.write("fake", f"#!/bin/sh\nmkdir $TMPDIR/tree; touch {project.root}/began; sleep 1000", mode=0o755)
    project.config("containers: { c: { setup: [!Debian bookworm] }, other: { setup: [!Text { /a: b }] } }")
    words = ["unshare", "--mount", "sh", "-c", f'mount --bind {fake} /usr/bin/mmdebstrap; exec "$@"', "sh"]
    with subprocess.Popen(
        [*words, *project.words("_build", "c")], cwd=project.root, env=project.environment(), stderr=subprocess.DEVNULL
    ) as build:
        wait_until((project.root / "began").exists)
        build.kill()
    wait_until(lambda: not processes_in(project.root))
    [left] = (project.root / ".vagga/.cache/bases").glob(".tmp.*")
    os.utime(left, (1, 1))  # as if it had been left a minute ago
    project.out("_build", "other")
    assert not left.exists()


def test_a_base_is_made_in_a_directory_of_any_name(project: ProjectFolder) -> None:
    """In the place of mmdebstrap stands something that makes next to nothing, but runs its hook."""
    fake = project.home / "fake"
    fake.write_text("""#!/bin/sh
        for word; do case "$word" in --customize-hook=*) hook=${word#*=};; */base.tar) tar=$word;; esac; done
        mkdir -p "$TMPDIR/tree/var/lib/apt/lists"
        echo 'Date: Sat, 01 Jan 2022 00:00:00 UTC' > "$TMPDIR/tree/var/lib/apt/lists/x_dists_bookworm_InRelease"
        sh -c "$hook" sh "$TMPDIR/tree" && tar -C "$TMPDIR/tree" -cf "$tar" .
    """)
    fake.chmod(0o755)
    project.before = ["unshare", "--mount", "sh", "-c", f'mount --bind {fake} /usr/bin/mmdebstrap; exec "$@"', "sh"]
    project.settings = "{}"
    project.root /= "it's a `touch planted`; touch planted, $(touch planted)"
    project.config("containers: { c: { setup: [!Debian bookworm] } }")
    project.out("_build", "c")
    assert not list(project.root.parent.rglob("planted"))
    [epoch] = (project.root / ".vagga/.cache/bases").glob("*.epoch")
    os.utime(epoch, (1, 1))
    project.out("_clean", "--unused")
    project.out("_build", "--force", "c")


def test_a_module_that_tells_nothing_of_itself_is_no_hindrance(tiny: Tiny) -> None:
    module = "/usr/lib/node_modules/{}/package.json"
    project = tiny(
        steps=f'- !Text {{ {module.format("odd")}: nonsense, {module.format("@a/b")}: \'{{"name": "b"}}\' }}'
    )
    project.out("_build", "tiny")
    assert (project.image("tiny").parent / "npm-list.txt").read_text() == "b@None\n"


def test_root_keeps_out_of_other_peoples_projects(tiny: Tiny) -> None:
    project = tiny()
    os.chown(project.root, 12345, 12345)
    result = project.run("_build", "tiny")
    assert result.returncode == 122 and "--ignore-owner-check" in result.stderr.decode()
    assert project.roots == []
    project.out("--ignore-owner-check", "_build", "tiny")
    assert len(project.roots) == 1
