"""The private network of a `!Supervise`, and network partitions."""

from __future__ import annotations

import os
import resource
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from manor.vagga.errors import PreparationError
from manor.vagga.run.network import Network, NetworkUsageError, connections
from tests.vagga.projects import ProjectFolder, make_tiny, processes_in
from tests.waiting import wait_until

Tiny = Callable[..., ProjectFolder]

NODES = ["a", "b", "c"]


def test_words_become_connections() -> None:
    def reach(*words: str) -> list[str]:
        return sorted({a + b for a, b in connections(NODES, words) if a < b})

    assert reach("fullmesh") == ["ab", "ac", "bc"]
    assert reach("isolate", "b") == ["ac"] and reach("isolate", "a", "b") == []
    assert reach("disjoint", "a", "c", "--", "b") == ["ac"]
    assert reach("split", "a", "b", "--", "b", "c") == ["ab", "bc"]
    for wrong in ([], ["disjoint", "a", "b"], ["isolate"], ["nonsense", "a"], ["fullmesh", "a"]):
        with pytest.raises(NetworkUsageError):
            connections(NODES, wrong)
    with pytest.raises(LookupError, match="no node `x`"):
        connections(NODES, ["isolate", "x"])


def test_a_bridge_command_that_reads_no_answer_ends_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor does a change that nftables refuses."""

    def apply(network: Network, allowed: object) -> None:
        if refuses:
            raise PreparationError("refused:\ntwo lines")

    refuses = False
    monkeypatch.setattr(Network, "_apply", apply)
    network = Network(-1, -1, dict.fromkeys(NODES, -1), tmp_path, "")
    network.open()
    for _ in range(20_000):
        os.write(network.question, b"fullmesh\n")
        network.obey()
    os.read(network.answer, 1 << 20)
    refuses = True
    os.write(network.question, b"fullmesh\n")
    network.obey()
    assert os.read(network.answer, 1 << 20) == b"1 2\nvagga: refused:\ntwo lines\n"
    os.close(network.question)
    os.close(network.answer)


@pytest.mark.system
def test_a_port_is_forwarded_again_when_there_were_too_many_connections() -> None:
    program = """if True:
        import os, resource, sys, time
        from manor.vagga.run import bridge

        def tell_and_wait(seconds, wait=time.sleep):
            print("full", flush=True)
            wait(seconds)

        time.sleep = tell_and_wait
        free = os.dup(0)
        os.close(free)
        resource.setrlimit(resource.RLIMIT_NOFILE, (free + 1, 100))  # it listens with the last one
        bridge.forward_port(int(sys.argv[1]), "127.0.0.1", int(sys.argv[2]))
        """
    with socket.create_server(("127.0.0.1", 0)) as front, socket.create_server(("127.0.0.1", 0)) as node:
        ports = [server.getsockname()[1] for server in (front, node)]
        words = [sys.executable, "-c", program, str(front.fileno()), str(ports[1])]
        with subprocess.Popen(words, pass_fds=[front.fileno()], stdout=subprocess.PIPE) as process:
            with socket.create_connection(("127.0.0.1", ports[0])) as visitor:
                assert process.stdout is not None and process.stdout.readline() == b"full\n"
                resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (100, 100))
                visitor.sendall(b"x")
                node.settimeout(60)
                assert node.accept()[0].recv(1) == b"x"
            process.kill()


SERVE = """\
import os, socket
server = socket.create_server(("0.0.0.0", 80))
open(f"/work/up.{socket.gethostname()}", "w").close()
while True:
    connection, _ = server.accept()
    connection.sendall(socket.gethostname().encode())
    connection.close()
"""

# Asks the first named for the answer of the second: a node has nothing but Python, and says what it has seen.
LOOK = """\
import os, socket, time
name = socket.gethostname()
while True:
    seen = []
    for other in ("one", "two", "three"):
        try:
            with socket.create_connection((other, 80), timeout=1) as connection:
                seen.append(connection.recv(100).decode())
        except OSError:
            pass
    with open(f"/work/.seen.{name}", "w") as file:
        file.write(" ".join(seen))
    os.rename(f"/work/.seen.{name}", f"/work/seen.{name}")
    time.sleep(0.05)
"""


@pytest.mark.system
@pytest.mark.timeout(600)
@pytest.mark.alone("debian")
@pytest.mark.slow
def test_an_ordinary_user_cuts_and_mends_a_network(users_project: ProjectFolder, own_network: int) -> None:
    project = users_project
    children = "".join(
        f"""\
              {name}: !Command
                container: py
                run: python3 /work/serve.py & exec python3 /work/look.py
                network: {{ ip: 172.23.0.{number}, ports: {{ {"8000: 80" if number == 1 else ""} }} }}
"""
        for number, name in enumerate(("one", "two", "three"), start=1)
    )
    project.config(f"""\
        containers:
          py: {{ setup: [!Debian bookworm, !Install [python3-minimal]] }}
        commands:
          net: !Supervise
            children:
{children}
              cut: !BridgeCommand
                container: py
                run: |
                  while read -r words; do
                    vagga _network $words > /work/answer.new 2>&1; echo "status $?" >> /work/answer.new
                    mv /work/answer.new /work/answer
                  done < /work/words
    """)
    project.write("serve.py", SERVE)
    project.write("look.py", LOOK)
    subprocess.run(["mkfifo", project.root / "words"], check=True)
    project.give(project.root / "words")
    project.out("_build", "py")
    project.network = own_network

    def reach(wanted: dict[str, str]) -> None:
        """Each comes to see just these; the file is younger than the question."""
        wait_until(
            lambda: all((project.root / f"seen.{name}").read_text() == seen for name, seen in wanted.items()),
            tolerate=FileNotFoundError,
        )

    with project.start("net", stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        wait_until(lambda: all((project.root / f"seen.{name}").exists() for name in ("one", "two", "three")))
        everybody = dict.fromkeys(("one", "two", "three"), "one two three")
        reach(everybody)
        with project.in_network(lambda: socket.create_connection(("127.0.0.1", 8000), timeout=60)) as connection:
            assert connection.recv(100) == b"one"
        with open(project.root / "words", "w", buffering=1) as words:

            def ask(text: str) -> str:
                (project.root / "answer").unlink(missing_ok=True)
                words.write(f"{text}\n")
                wait_until((project.root / "answer").exists)
                return (project.root / "answer").read_text()

            assert ask("isolate two") == "status 0\n"
            reach({"one": "one three", "two": "two", "three": "one three"})
            assert ask("split one two -- two three") == "status 0\n"
            reach({"one": "one two", "two": "one two three", "three": "two three"})
            assert ask("status") == "one: two\ntwo: one three\nthree: two\nstatus 0\n"
            assert "no node `x`" in ask("isolate x") and "status 1" in ask("isolate x")
            assert "status 2" in ask("disjoint one")
            assert ask("fullmesh") == "status 0\n"
            reach(everybody)
            process.kill()
            process.wait()
    wait_until(lambda: not processes_in(project.root))


@pytest.mark.system
def test_two_nodes_with_one_address_are_refused(tiny: Tiny) -> None:
    node = "!Command { container: tiny, run: 'true', network: { ip: 172.23.0.5 } }"
    project = tiny(rest=f"commands: {{ n: !Supervise {{ children: {{ a: {node}, b: {node} }} }} }}\n")
    result = project.run("_list")
    assert result.returncode == 126 and b"`a` has the address 172.23.0.5 too" in result.stderr
    make_tiny(
        project, rest=f"commands: {{ n: !Supervise {{ children: {{ a: {node.replace('172.23', '10.0')} }} }} }}\n"
    )
    assert project.run("_list").returncode == 126
