"""The warm start: when a cached plan is used, and what invalidates it."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from manor.vagga.warm_start.plan_cache import ALWAYS
from tests.vagga.projects import VAGGA, ProjectFolder, processes_in
from tests.waiting import wait_until

Tiny = Callable[..., ProjectFolder]

pytestmark = pytest.mark.system

SHOW = "commands:\n  show: !Command { container: tiny, run: 'cat /v; echo $A', environ: { A: one } }\n"


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    """What is to be undone in the end."""
    with contextlib.ExitStack() as held:
        yield held


@pytest.fixture
def steady(tiny: Tiny, project: ProjectFolder) -> Tiny:
    """A plan stands on /etc/passwd and the like, and others may add a user just now: so vagga sees copies of them."""
    script = ""
    for number, path in enumerate(filter(os.path.exists, ALWAYS)):
        script += f"mount --bind {shutil.copy2(path, project.home / str(number))} {path}; "
    project.before = ["unshare", "--mount", "sh", "-c", f'{script}exec "$@"', "sh"]
    return tiny


def settle(project: ProjectFolder) -> None:
    """Let all files be old enough that a change would show: as if two seconds had passed."""
    time.sleep(2.1)
    project.out("show")


def imported(project: ProjectFolder, *words: str) -> set[str]:
    """The modules of the first process, which is called as by the first line of its file."""
    python = [*project.before, sys.executable, "-I", "-S", "-X", "importtime"]
    result = subprocess.run([*python, VAGGA, *words], cwd=project.root, env=project.environment(), capture_output=True)
    told = [line for line in result.stderr.decode().splitlines() if line.startswith("import time:")]
    return {line.split("|")[2].strip() for line in told}


def is_warm(project: ProjectFolder) -> bool:
    return "manor.vagga.cli.main" not in imported(project, "show")


@pytest.mark.slow
def test_a_kept_plan_holds_until_something_it_stands_on_changes(steady: Tiny) -> None:
    project = steady(steps="- !Copy { source: /work/v, path: /v }", rest=SHOW, options="environ-file: /work/env\n")
    project.write("v", "1\n")
    (project.root / "env").symlink_to("env-here")
    project.write("env", "B=1\n")
    assert project.out("show") == "1\none\n"
    settle(project)
    modules = imported(project, "show")
    assert "manor.vagga.warm_start.plan_cache" in modules
    if "manor.host.kernel.polyfills" in modules:
        # This Python has no pidfds of its own, so they cost it ctypes.
        modules -= {"manor.host.kernel.polyfills", "manor.host.kernel.syscalls", "ctypes", "typing"}
    ours = {name for name in modules if name.startswith("manor")}
    assert ours == {
        "manor", "manor.host", "manor.host.container", "manor.host.container.launch",
        "manor.host.kernel", "manor.host.kernel.user_namespaces",
        "manor.vagga", "manor.vagga.entry",
        "manor.vagga.warm_start", "manor.vagga.warm_start.plan_cache", "manor.vagga.warm_start.runner",
    }  # fmt: skip
    assert not modules & {"signal", "json", "subprocess", "ctypes", "hashlib", "pathlib", "typing", "contextlib"}
    assert not list(project.root.rglob("plans"))

    config = (project.root / "vagga.yaml").read_text()
    changes: list[Callable[[], object]] = [
        lambda: project.write("v", "2\n"),
        lambda: project.write("vagga.yaml", config.replace("A: one", "A: two")),
        lambda: project.write("env", "B=2\n"),
        lambda: project.write("vagga.local.yaml", "{}"),
        lambda: project.write(".vagga.settings.yaml", "{}"),
        lambda: project.environ.update(XDG_CONFIG_HOME=str(project.home)),
        lambda: (project.root / ".vagga/tiny").unlink(),
    ]
    for change in changes:
        change()
        assert not is_warm(project)
        settle(project)
        assert is_warm(project)
    assert project.out("show") == "2\ntwo\n"
    project.out("_clean", "--everything")
    assert project.out("show") == "2\ntwo\n"


def test_a_change_within_the_same_second_and_of_the_same_size_is_seen(tiny: Tiny) -> None:
    project = tiny(steps="- !Text { /v: x }", rest=SHOW)
    project.write("inc.yaml", "AAAA")
    text = (project.root / "vagga.yaml").read_text().replace("A: one", "A: !*Include inc.yaml")
    project.write("vagga.yaml", text)
    stamp = int(time.time()) - 100
    for content in ("AAAA", "BBBB", "CCCC"):
        project.write("inc.yaml", content)
        os.utime(project.root / "inc.yaml", (stamp, stamp))
        assert project.out("show") == f"x{content}\n"


def test_an_include_that_is_saved_after_it_was_read_is_read_again(steady: Tiny) -> None:
    project = steady(steps="- !Text { /v: x }", rest=SHOW)
    project.write("vagga.yaml", (project.root / "vagga.yaml").read_text().replace("A: one", "A: !*Include inc.yaml"))
    project.write("inc.yaml", "old")
    project.out("_build", "tiny")
    time.sleep(2.1)  # a plan would be kept
    program = """if True:
        import sys
        from pathlib import Path
        from manor.vagga import entry
        from manor.vagga.project import loader
        parse = loader.parse
        def late(*args, **more):
            parsed = parse(*args, **more)
            Path("inc.yaml").write_text("new")
            return parsed
        loader.parse = late
        sys.exit(entry.main())
        """
    words = [*project.before, sys.executable, "-c", program, "show"]
    result = subprocess.run(words, cwd=project.root, env=project.environment(), capture_output=True, check=True)
    assert result.stdout == b"xold\n" and project.out("show") == "xnew\n"


def test_a_plan_that_others_could_write_is_not_believed(steady: Tiny) -> None:
    project = steady(steps="- !Text { /v: x }", rest=SHOW)
    project.out("show")
    settle(project)
    assert is_warm(project)
    [plan] = (project.home / ".cache/vagga/plans").iterdir()
    plan.chmod(0o622)
    assert not is_warm(project)
    settle(project)
    plan.write_bytes(b"nonsense")
    plan.chmod(0o600)
    assert project.out("show") == "xone\n"


def test_what_ran_before_a_command_that_cannot_start_is_not_run_again(steady: Tiny) -> None:
    project = steady(
        rest="""\
        commands:
          before: !Command { container: tiny, run: 'echo x >> /work/log; [ ! -e /work/remove ] || rm /work/tool' }
          after: !Command { container: tiny, run: [/work/tool], prerequisites: [before] }
        """
    )
    project.write("tool", "#!/bin/sh\n", mode=0o755)
    project.out("after")
    time.sleep(2.1)
    project.out("after")  # keeps its plan
    project.write("remove", "")
    result = project.run("after")
    assert result.returncode == 124 and b"`/work/tool` cannot be started" in result.stderr
    assert (project.root / "log").read_text() == "x\nx\nx\n"


def test_an_interrupt_during_a_start_ends_it_before_the_command_runs(steady: Tiny) -> None:
    project = steady(rest="commands:\n  make: !Command { container: tiny, run: 'echo x >> /work/log' }\n")
    project.out("make")
    time.sleep(2.1)
    project.out("make")
    program = """if True:
        import os, signal, sys
        from manor.vagga import entry
        from manor.vagga.warm_start import plan_cache
        plan_cache.unchanged = lambda files: not os.kill(os.getpid(), signal.SIGINT)
        sys.exit(entry.main())
        """
    words = [*project.before, sys.executable, "-c", program, "make"]
    result = subprocess.run(words, cwd=project.root, env=project.environment(), capture_output=True, check=False)
    assert result.returncode == -signal.SIGINT and (project.root / "log").read_text() == "x\nx\n"


@pytest.mark.slow
def test_starts_killed_at_any_moment_leave_no_process(tiny: Tiny) -> None:
    project = tiny(
        steps="- !Text { /v: x }", rest=SHOW + "  stay: !Command { container: tiny, run: [sleep, '1000'] }\n"
    )
    project.out("show")
    time.sleep(2.1)
    with project.start("stay") as first:  # keeps its plan
        wait_until(lambda: bool(sleepers(project)))
        first.terminate()
    generator = random.Random(93)
    killed_twice = set()
    for _ in range(200):
        process = project.start("stay", stderr=subprocess.DEVNULL, process_group=0)
        time.sleep(generator.uniform(0.0, 0.1))
        victims = [process.pid, *bubblewraps(process.pid)]
        victim = generator.choice(victims)
        os.kill(victim, signal.SIGKILL)
        process.poll()
        if process.returncode is None and generator.random() < 0.5:
            process.kill()
            if victim != process.pid:
                killed_twice.add(process.pid)
        elif process.returncode is None:  # it was bubblewrap: vagga ends by itself, or went on where it came too early
            process.terminate()
        process.wait(timeout=60)
    wait_until(lambda: not processes_in(project.root))
    # Before it has mounted anything, bubblewrap's child waits for its parent. If that dies, only vagga can end it.
    wait_until(lambda: set(groups_working_in(project.root).values()) <= killed_twice)
    for pid in groups_working_in(project.root):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def groups_working_in(directory: Path) -> dict[int, int]:
    """Return the process group of each process that has this working directory."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "cwd").samefile(directory):
                found[int(process.name)] = os.getpgid(int(process.name))
    return found


def sleepers(project: ProjectFolder) -> list[int]:
    found = []
    for pid in processes_in(project.root):
        with contextlib.suppress(OSError):  # it has ended
            found += [pid] * (Path(f"/proc/{pid}/comm").read_text() == "sleep\n")
    return found


def bubblewraps(pid: int) -> list[int]:
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def test_what_is_mounted_outside_comes_and_goes_inside(tiny: Tiny, stack: contextlib.ExitStack) -> None:
    look = "read x; ls /work/place; read x; ls /work/place; read x"
    project = tiny(rest=f"commands:\n  look: !Command {{ container: tiny, run: '{look}' }}\n")
    place = project.root / "place"
    place.mkdir()
    project.out("_build", "tiny")
    # As on most machines, where systemd has made all mounts shared; this one may have another first process.
    subprocess.run(["mount", "--bind", project.root, project.root], check=True)
    subprocess.run(["mount", "--make-shared", project.root], check=True)
    stack.callback(subprocess.run, ["umount", "--lazy", str(project.root)], check=True)
    with project.start("look", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None and process.stdout is not None
        wait_until(lambda: len(processes_in(project.root)) > 1)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", place], check=True)
        try:
            (place / "seen").touch()
            process.stdin.write(b"\n")
            process.stdin.flush()
            assert process.stdout.readline() == b"seen\n"
        finally:
            subprocess.run(["umount", place], check=True)  # nothing inside keeps it busy
        process.stdin.write(b"\n\n")
        process.stdin.close()
        assert process.stdout.read() == b""


def test_variables_of_a_command_do_not_reach_vagga_itself(tiny: Tiny) -> None:
    project = tiny(
        rest="""\
        commands:
          stay: !Command
            container: tiny
            run: 'echo up; read x; echo $SECRET'
            environ: { LD_PRELOAD: /nonexistent.so, SECRET: hunter2 }
            volumes: { /not/in/the/image: !Tmpfs }
        """
    )
    with project.start("stay", stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin is not None and process.stdout is not None and process.stderr is not None
        assert process.stdout.readline() == b"up\n"
        for pid in processes_in(project.root):
            assert "hunter2" not in Path(f"/proc/{pid}/cmdline").read_text()
        process.stdin.write(b"\n")
        process.stdin.close()
        assert process.stdout.read() == b"hunter2\n"
        assert b"bwrap" not in process.stderr.read()
    assert not (project.image("tiny") / "not").exists()
