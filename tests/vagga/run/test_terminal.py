"""Commands on a terminal: job control, Ctrl-C and terminal state."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator

import pytest

from tests.vagga.projects import VAGGA, ProjectFolder
from tests.waiting import wait_until

Tiny = Callable[..., ProjectFolder]

pytestmark = pytest.mark.system

WITHIN_S = 60.0


class Typist:
    """Somebody at a terminal in which vagga, or another program, runs."""

    def __init__(self, project: ProjectFolder, *words: str, program: list[str] | None = None) -> None:
        self.fd, self.secondary = os.openpty()
        self.resize(24, 80)
        self.before = termios.tcgetattr(self.secondary)
        self.process = subprocess.Popen(
            program or project.words(*words),
            cwd=project.root,
            env=project.environment(),
            stdin=self.secondary,
            stdout=self.secondary,
            stderr=self.secondary,
            preexec_fn=self._lead,
        )
        self.seen = b""

    def _lead(self) -> None:
        os.setsid()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def type(self, text: bytes) -> None:
        os.write(self.fd, text)

    def wait_for(self, text: bytes) -> bytes:
        """What was shown up to the text, which must come."""
        deadline = time.monotonic() + WITHIN_S
        while text not in self.seen:
            assert time.monotonic() < deadline, f"{text!r} did not come; there is {self.seen!r}"
            if select.select([self.fd], [], [], 0.5)[0]:
                self.seen += os.read(self.fd, 4096)
        shown, _, self.seen = self.seen.partition(text)
        return shown

    def mode_is_as_before(self) -> bool:
        return termios.tcgetattr(self.secondary) == self.before

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self.fd)
        os.close(self.secondary)


@pytest.fixture
def shell(tiny: Tiny) -> Iterator[Typist]:
    project = tiny(
        rest="commands:\n  sh: !Command { container: tiny, run: [bash, --norc, -i], environ: { PS1: 'ready> ' } }\n"
    )
    project.out("_build", "tiny")
    typist = Typist(project, "sh")
    with contextlib.closing(typist):
        yield typist


def test_an_interactive_shell_has_its_terminal_and_jobs(shell: Typist) -> None:
    assert b"no job control" not in shell.wait_for(b"ready> ")
    shell.type(b"stty size\n")
    shell.wait_for(b"24 80")
    shell.wait_for(b"ready> ")
    # What is typed before the program has the terminal would go to the shell, so the program says when it has it. It
    # starts no others: one that is stopped between fork and exec holds up its parent, stopped or not.
    shell.type(b'sh -c \'trap "echo go""es on" CONT; echo be""gun; while :; do :; done\'\n')
    shell.wait_for(b"begun")
    shell.type(b"\x1a")  # Ctrl-Z
    shell.wait_for(b"Stopped")
    shell.wait_for(b"ready> ")
    shell.type(b"fg\n")
    shell.wait_for(b"goes on")
    shell.type(b"\x03")  # Ctrl-C ends the inner program, not the shell
    shell.wait_for(b"ready> ")
    shell.resize(33, 99)
    shell.type(b"until [ \"$(stty size)\" = '33 99' ]; do :; done; echo resi''zed\n")
    shell.wait_for(b"resized")
    wait_until(lambda: not shell.mode_is_as_before())  # a shell that waits for a line edits it itself
    shell.process.send_signal(signal.SIGTSTP)
    wait_until(lambda: state(shell.process.pid) == "T")
    assert shell.mode_is_as_before()
    shell.process.send_signal(signal.SIGCONT)
    shell.wait_for(b"ready> ")
    shell.type(b"echo a''live\n")
    shell.wait_for(b"alive")
    shell.type(b"exit 5\n")
    assert shell.process.wait(timeout=WITHIN_S) == 5
    assert shell.mode_is_as_before()


def test_the_terminal_is_given_back_when_vagga_is_ended(shell: Typist) -> None:
    shell.wait_for(b"ready> ")
    shell.process.send_signal(signal.SIGTERM)  # an interactive shell ignores it
    shell.type(b"echo still h''ere\n")
    shell.wait_for(b"still here")
    wait_until(lambda: not is_pending(shell.process.pid, signal.SIGTERM))  # two at once would be one
    shell.process.send_signal(signal.SIGTERM)
    assert shell.process.wait(timeout=WITHIN_S) == 137
    assert shell.mode_is_as_before()


def test_a_job_of_the_shell_outside_comes_to_the_front_and_ends_well(tiny: Tiny) -> None:
    project = tiny()
    project.out("_build", "tiny")
    with contextlib.closing(Typist(project, program=["bash", "--norc", "-i"])) as outside:
        outside.type(b"PS1='out''side> '\n")
        outside.wait_for(b"outside> ")
        outside.type(f"{VAGGA} _run tiny sh -c 'read x; exit 7' &\n".encode())
        while b"Stopped" not in outside.wait_for(b"outside> "):  # it wants to read, and is not in front
            outside.type(b"jobs\n")
        outside.type(b"fg\n")
        outside.type(b"line\n")
        outside.wait_for(b"outside> ")
        outside.type(b"echo it was $?.\n")
        outside.wait_for(b"it was 7.")


def test_a_stopped_job_stands_still_and_goes_on(tiny: Tiny) -> None:
    script = "n=0; while :; do echo $n; n=$((n+1)); sleep 0.02; done"
    project = tiny(rest=f"commands:\n  count: !Command {{ container: tiny, run: '{script}' }}\n")
    with project.start("count", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as vagga:
        output = vagga.stdout
        assert output is not None and output.readline() == b"0\n"
        vagga.send_signal(signal.SIGTSTP)
        wait_until(lambda: state(vagga.pid) == "T")
        os.set_blocking(output.fileno(), False)
        wait_until(lambda: not read_all(output.fileno()) and not select.select([output], [], [], 0.3)[0])
        vagga.send_signal(signal.SIGCONT)
        wait_until(lambda: bool(read_all(output.fileno())))
        vagga.send_signal(signal.SIGTERM)
        assert vagga.wait(timeout=WITHIN_S) == 143


def shown(seen: str) -> list[str]:
    """What stands on the terminal after some lines were drawn again."""
    lines = [""]
    for part in re.split(r"(?=\x1b\[\d+F)", re.sub(r"\x1b\[\?7[hl]|\r", "", seen)):
        if back := re.match(r"\x1b\[(\d+)F\x1b\[J", part):
            lines[-int(back[1]) - 1 :] = [""]
            part = part[back.end() :]
        first, *more = part.split("\n")
        lines[-1:] = [lines[-1] + first, *more]
    return lines


def test_of_several_builds_each_has_one_line(tiny: Tiny) -> None:
    wait = "set +x; echo busy; while [ ! -e /work/go ]; do sleep 0.05; done; echo over"
    project = tiny(
        containers=f"""\
        good: {{ setup: [!Container tiny, !Sh '{wait}'] }}
        bad: {{ setup: [!Container tiny, !Sh '{wait}; exit 3'] }}
        """
    )
    project.out("_build", "tiny")
    with contextlib.closing(Typist(project, "_build", "-j", "2", "good", "bad")) as typist:
        seen = ""
        while sum(line.endswith("  busy") for line in shown(seen)) < 2:
            seen += typist.wait_for(b"\x1b[?7h").decode()
        assert sorted(line.partition(" 2/2 Sh ")[0] for line in shown(seen)) == ["", "bad", "good"]
        project.write("go", "")
        seen += typist.wait_for(b"exited with status 3").decode()
        assert typist.process.wait(timeout=WITHIN_S) == 121
    lines = shown(seen)
    assert [line for line in lines if line.startswith("[")][-2:] == ["[bad] busy", "[bad] over"]
    assert any(line.startswith("vagga: good.") for line in lines) and not any("  busy" in line for line in lines)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_an_interrupted_build_says_so_and_leaves_nothing(tiny: Tiny, number: int, status: int) -> None:
    project = tiny(steps="- !Sh 'echo on; touch /work/reached; sleep 1000'")
    with project.start("_build", "tiny", stderr=subprocess.PIPE) as vagga:
        wait_until((project.root / "reached").exists)
        vagga.send_signal(number)
        assert vagga.wait(timeout=WITHIN_S) == status
        assert vagga.stderr is not None
        assert vagga.stderr.read().endswith(b"vagga: interrupted\n")
    assert not [name for name in project.roots if name.startswith("tiny.")]


def test_an_interrupt_while_the_configuration_is_read_raises_nothing(project: ProjectFolder) -> None:
    """An exception in the middle of what msgspec does can crash it."""
    project.config("{}")
    program = """if True:
        import os, signal, sys
        from manor.vagga import entry
        from manor.vagga.project import loader
        loader.read_project = lambda *_, **__: os.kill(os.getpid(), signal.SIGINT)
        sys.exit(entry.main())
        """
    words = [sys.executable, "-c", program, "x"]
    result = subprocess.run(words, cwd=project.root, env=project.environment(), capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (-signal.SIGINT, b"")


def is_pending(pid: int, number: int) -> bool:
    with open(f"/proc/{pid}/status") as file:
        masks = [int(line.split()[1], 16) for line in file if line.startswith(("SigPnd", "ShdPnd"))]
    return any(mask >> number - 1 & 1 for mask in masks)


def state(pid: int) -> str:
    with open(f"/proc/{pid}/stat") as file:
        return file.read().rpartition(")")[2].split()[0]


def read_all(fd: int) -> bytes:
    found = b""
    with contextlib.suppress(BlockingIOError):
        while data := os.read(fd, 65536):
            found += data
    return found
