"""`!Supervise`: modes, child selection, signals and output."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable

import pytest

from tests.vagga.projects import ProjectFolder, processes_in
from tests.waiting import wait_until

Tiny = Callable[..., ProjectFolder]

pytestmark = pytest.mark.system

STUBBORN = "trap '' TERM INT; touch /work/stubborn; while :; do sleep 0.1; done"


def group(mode: str = "stop-on-failure", patience_s: float = 0.5, **children: str) -> str:
    lines = [f'    {name}: !Command {{ container: tiny, run: "{script}" }}\n' for name, script in children.items()]
    return (
        "commands:\n  all: !Supervise\n"
        f"    mode: {mode}\n    kill-unresponsive-after: {patience_s:g}\n    children:\n"
        + "".join(f"  {line}" for line in lines)
    )


def test_the_first_to_end_takes_the_others_along(tiny: Tiny) -> None:
    until = "while [ ! -e /work/stubborn ]; do sleep 0.02; done; exit 3"
    # On a busy machine a process that obeys takes its time, too.
    project = tiny(rest=group(one=until, two=STUBBORN, three="sleep 1000", patience_s=5))
    result = project.run("all")
    told = result.stderr.decode()
    assert result.returncode == 3
    assert "`one` exited with status 3" in told and "still running after 5 s, killed: two\n" in told
    assert not processes_in(project.root)


@pytest.mark.parametrize(
    ("mode", "scripts", "status"),
    [
        ("wait-all-successful", ["exit 0", "sleep 0.1", "exit 0"], 0),
        ("wait-all-successful", ["exit 0", "sleep 0.1; kill -SEGV $$", "sleep 1000"], 139),
        ("wait-all", ["exit 5", "sleep 0.3; touch /work/late", "exit 0"], 5),
    ],
)
def test_the_mode_says_when_it_is_over(tiny: Tiny, mode: str, scripts: list[str], status: int) -> None:
    project = tiny(rest=group(mode, one=scripts[0], two=scripts[1], three=scripts[2]))
    assert project.run("all").returncode == status
    assert mode != "wait-all" or (project.root / "late").exists()
    tiny(rest=group(mode, one="exit 0", two="[").replace('run: "["', "run: [frobnicate]"))
    result = project.run("all")
    assert result.returncode == 127 and b"`frobnicate`" in result.stderr


@pytest.mark.parametrize(
    ("number", "status"), [(signal.SIGTERM, 143), (signal.SIGINT, -signal.SIGINT), (signal.SIGKILL, -9)]
)
def test_a_signal_ends_all(tiny: Tiny, number: int, status: int) -> None:
    project = tiny(rest=group(one="echo up; sleep 1000", two=STUBBORN))
    with project.start("all", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdout is not None and process.stdout.readline() == b"up\n"
        wait_until((project.root / "stubborn").exists)
        process.send_signal(number)
        assert process.wait(timeout=60) == status
    wait_until(lambda: not processes_in(project.root))


@pytest.mark.slow
def test_names_and_tags_select_children_and_their_images(tiny: Tiny) -> None:
    project = tiny(
        containers="other: { setup: [!Sh exit 1] }",
        rest="""\
        commands:
          all: !Supervise
            mode: wait-all
            children:
              web: !Command { container: tiny, run: echo $VAGGA_SUBCOMMAND, tags: [front] }
              worker: !Command { container: tiny, run: echo $VAGGA_SUBCOMMAND, tags: [back] }
              broken: !Command { container: other, run: 'true', tags: [back] }
        """,
    )

    def ran(*words: str) -> list[str]:
        return sorted(project.out("all", *words).split())

    assert ran("--only", "web") == ["web"]
    assert ran("--exclude", "broken") == ["web", "worker"]
    assert ran("--only", "back", "--exclude", "broken") == ["worker"]
    assert ran("--only", "front", "worker") == ["web", "worker"]
    assert project.out("all", "--prefix", "--only", "web") == "web: web\n"
    assert project.run("all", "--only", "front", "--exclude", "web").returncode == 127
    assert project.run("all", "--only", "nobody").returncode == 122
    assert project.run("all", "stray").returncode == 122
    assert "--only" in project.out("all", "--help")
    assert project.run("all").returncode == 121, "the image of the third cannot be built"


def test_a_command_gets_its_options_as_variables(tiny: Tiny) -> None:
    project = tiny(
        rest="""\
        commands:
          go: !Command
            description: Goes
            container: tiny
            options: |
              Usage: vagga go [options] [<word>...]

              Options:
                -f, --force   do it
            run: 'eval "set -- $VAGGACLI_WORD"; echo "$VAGGAOPT_FORCE:$#:$1"'
        """
    )
    assert project.out("go", "-f", "a b", "c'd") == "true:2:a b\n"
    assert project.out("go") == ":0:\n"
    assert project.out("go", "--help").startswith("Goes\n\nUsage: vagga go [options]")
    result = project.run("go", "--nonsense")
    assert result.returncode == 122 and b"Usage: vagga go" in result.stderr


def test_a_volume_is_filled_once_before_it_is_used(tiny: Tiny) -> None:
    project = tiny(
        options="volumes: { /db: !Persistent { name: db, owner-uid: 3, init-command: fill } }\n",
        rest="""\
        commands:
          fill: !Command
            container: tiny
            run: '[ -e /work/ready ] || exit 4; echo x >> /work/filled; echo data > /db/f'
          use: !Command { container: tiny, run: 'cat /db/f; sleep 0.2' }
          also: !Command { container: tiny, run: [cat, /db/f] }
        """,
    )
    result = project.run("use")
    assert result.returncode == 121 and b"`fill` exited with status 4" in result.stderr
    assert not [name for name in (project.root / ".vagga/.volumes").iterdir() if not name.name.endswith(".lock")]
    result = project.run("--no-prerequisites", "use")
    assert result.returncode == 124 and b"`db`" in result.stderr and b"fill" in result.stderr
    project.write("ready", "")
    with project.start("use", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as first:
        assert project.out("also") == "data\n"
        assert first.stdout is not None and first.stdout.read() == b"data\n"
    assert (project.root / "filled").read_text() == "x\n"
    assert (project.root / ".vagga/.volumes/db").stat().st_uid == 3


@pytest.mark.slow
def test_a_volume_whose_initial_command_was_killed_is_not_used(tiny: Tiny) -> None:
    """What is written to it would be gone with the next try."""
    volumes = "volumes: { /v: !Persistent { name: db, init-command: fill } }"
    project = tiny(
        rest=f"""\
        commands:
          fill: !Command {{ container: tiny, run: 'touch /work/began; [ -e /work/go ] || sleep 1000', {volumes} }}
          use: !Command {{ container: tiny, run: 'echo precious > /v/data', {volumes} }}
        """
    )
    with project.start("use", stderr=subprocess.DEVNULL) as first:
        wait_until((project.root / "began").exists)
        first.kill()
    for command in ("use", "fill"):
        result = project.run("--no-prerequisites", command)
        assert result.returncode == 124 and b"`db` is not initialised" in result.stderr
    project.write("go", "")
    project.out("use")
    assert (project.root / ".vagga/.volumes/db/data").exists()


def test_views_of_images_are_private_or_read_only(tiny: Tiny) -> None:
    project = tiny(
        steps="- !Text { /data/f: image }",
        containers="other: { setup: [!Text { /o: other }, !EnsureDir /data] }",
        rest="""\
        commands:
          sh: !Command
            container: tiny
            run: [sh, -c]
            volumes: { /data: !Snapshot , /data/new: !Tmpfs , /other: !Container other, /work/box: !Persistent box }
          from-other: !Command { container: tiny, run: [ls, /data], volumes: { /data: !Snapshot other } }
        """,
    )
    assert project.out("sh", "cat /data/f /other/o; echo x > /data/f; cat /data/f") == "imageotherx\n"
    assert project.out("sh", "cat /data/f") == "image"
    assert b"Read-only" in project.run("sh", "echo x > /other/o").stderr
    assert project.out("from-other") == ""
    project.out("sh", "echo kept > /work/box/f")
    assert (project.root / ".vagga/.volumes/box/f").exists() and list((project.root / "box").iterdir()) == []
