"""Output and exit statuses of the `cantal` command."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from manor.cantal.cli_client import format_series
from manor.config.display import format_table
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.http.trust.tokens import make_token
from tests.cantal.agent_runner import DEADLINE_S, WITH_CONTAINERS, Agent, introduce, own_network_namespace, running
from tests.ports import free_port
from tests.waiting import wait_until

CANTAL = str(Path(sys.executable).with_name("cantal"))
pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Agent]]:
    directory = tmp_path_factory.mktemp("cluster")
    flags = ("--cluster-name", "c", "--interval", "2000")  # each command asks once: no node may seem late
    with running(*(Agent(directory, number, WITH_CONTAINERS, *flags) for number in (1, 2, 3))) as agents:
        introduce(agents)
        wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
        wait_until(lambda: len(agents[0].values("rate(process_cpu_seconds_total[10s])")) >= 3, tolerate=OSError)
        yield agents


def test_no_name_can_write_to_the_terminal() -> None:
    """Every program of every node may call itself as it likes."""
    name = "\x1b]0;owned\x07"
    assert format_table(["NAME"], [[name]]) == "NAME\n\\x1b]0;owned\\x07"
    assert format_series({"__name__": "x", "command": name}) == 'x{command="\\x1b]0;owned\\x07"}'


def _run(agent: Agent | str, *arguments: str, status: int = 0) -> tuple[str, str]:
    """Its output and errors, once no node is late."""
    url = agent if isinstance(agent, str) else f"http://{agent.address}"
    command = [CANTAL, arguments[0], "--url", url, *arguments[1:]]

    def outcome() -> tuple[str, str] | None:
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == status, done.stdout + done.stderr
        return (done.stdout, done.stderr) if status or not done.stderr else None

    found: tuple[str, str] = wait_until(outcome, what=f"{arguments} without a warning", tolerate=OSError)
    return found


def test_a_query_is_a_table(agents: list[Agent]) -> None:
    output, _ = _run(agents[0], "query", "sum by (instance) (node_load1 * 0 + 7) or vector(1)")
    lines = [line.split() for line in output.splitlines()]
    assert lines[0] == ["INSTANCE", "VALUE"]
    assert _run(agents[0], "query", "1 + 1")[0] == "2\n"
    answer = json.loads(_run(agents[0], "query", "--json", "vector(3)")[0])
    assert answer["status"] == "success"
    assert answer["data"]["result"][0]["value"][1] == "3"


def test_a_range_is_a_line_with_a_sparkline(agents: list[Agent]) -> None:
    output, _ = _run(agents[0], "query", "node_load1", "--range", "10s", "--step", "1s")
    head, *rows = output.splitlines()
    assert head.split() == ["SERIES", "MIN", "MAX", "NOW"]
    assert len(rows) == 3
    assert all(any(bar in row for bar in "▁▂▃▄▅▆▇█") for row in rows)


def test_which_series_there_are(agents: list[Agent]) -> None:
    output, _ = _run(agents[0], "series")
    rows = {line.split()[0]: line.split() for line in output.splitlines()}
    assert rows["METRIC"] == ["METRIC", "TYPE", "SERIES", "HELP"]
    assert rows["node_load1"][1:3] == ["gauge", "3"]
    output, _ = _run(agents[0], "series", "node_load1")
    assert sorted(output.splitlines()) == [f'node_load1{{instance="node-{n}",job="node"}}' for n in (1, 2, 3)]


@pytest.mark.parametrize("what", [(), ("--processes",), ("--node", "node-2"), ("--processes", "--node", "node-2")])
def test_the_table_of_top(agents: list[Agent], what: tuple[str, ...]) -> None:
    expected = {"node-2"} if "--node" in what else {"node-1", "node-2", "node-3"}

    def table() -> list[str] | None:
        """All its lines, once every node has some."""
        lines = _run(agents[0], "top", "--once", *what)[0].splitlines()
        return lines if "--processes" not in what or {line.split()[0] for line in lines[1:]} == expected else None

    head, *rows = wait_until(table, tolerate=OSError)
    assert head.startswith("NODE")
    assert "--processes" not in what or head.split() == ["NODE", "NAME", "CPU", "%", "MEMORY"]
    if "--processes" in what:
        assert any("cantal-agent" in row for row in rows)
        assert any("MiB" in row for row in rows)
    for line in _run(agents[0], "top", "--once", "--json", *what)[0].splitlines():
        assert json.loads(line)


def test_top_on_a_terminal_ends_with_q(agents: list[Agent]) -> None:
    pid, terminal = pty.fork()
    if not pid:
        os.environ["LINES"] = "10000"  # the busiest processes come first, and the machine may have many
        os.execv(CANTAL, [CANTAL, "top", "--processes", "--url", f"http://{agents[0].address}"])
    seen = b""
    while b"q quit" not in seen:
        seen += os.read(terminal, 65_536)
    assert b"cantal-agent" in seen
    os.write(terminal, b"q")
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(terminal)


def test_peers_and_join(agents: list[Agent]) -> None:
    expected = [["NAME"], *([f"node-{n}", agents[n - 1].address, "alive"] for n in (2, 3))]

    def table() -> list[list[str]]:
        head, *rows = _run(agents[0], "peers")[0].splitlines()
        return [head.split()[:1], *(row.split()[:3] for row in rows)]

    wait_until(
        lambda: table() == expected, tolerate=OSError
    )  # on a busy machine somebody may be suspected for a moment
    assert len(json.loads(_run(agents[0], "peers", "--json")[0])["peers"]) == 2

    patiently = ("join", "--wait", "30s", agents[1].address)
    assert _run(agents[0], *patiently) == ("", "")
    assert json.loads(_run(agents[0], *patiently, "--json")[0])["state"] == "alive"
    _, error = _run(agents[0], "join", "--wait", "500ms", f"127.0.0.1:{free_port()}", status=1)
    assert "did not respond" in error
    _, error = _run(agents[0], "peers", "--forget", "nobody", status=1)
    assert "nobody" in error


def test_how_it_ends(agents: list[Agent]) -> None:
    _, error = _run(agents[0], "query", "sum(", status=1)
    assert "parse error" in error
    _run(agents[0], "query", status=2)
    _, error = _run(f"http://127.0.0.1:{free_port()}", "peers", status=3)
    assert "is `cantal-agent` running there?" in error
    assert _run(agents[0], "series", "nonsense") == ("", "")


def test_who_has_no_token_is_told_so(tmp_path: Path) -> None:
    token, entry = make_token("eve", "viewer")
    (tmp_path / "tokens.yaml").write_text(entry)
    (tmp_path / "tokens.yaml").chmod(0o600)
    (tmp_path / "token").write_text(token + "\n")
    with own_network_namespace() as namespace:
        entered = ["nsenter", f"--net={namespace}"]
        subprocess.run([*entered, "ip", "addr", "add", "10.99.0.1/32", "dev", "lo"], check=True)
        flags = ("--api-token-file", str(tmp_path / "tokens.yaml"), "--bind-localhost")
        agent = Agent(tmp_path, 1, *flags, host="10.99.0.1", port=22682, namespace=namespace)
        agent.host = "127.0.0.1"
        with running(agent):
            asked = [*entered, CANTAL, "query", "--url", "http://10.99.0.1:22682", "1"]
            assert subprocess.run(asked, env={"HOME": str(tmp_path)}, check=False).returncode == 5
            token_file = ["--token-file", str(tmp_path / "token")]
            assert "only over TLS" in subprocess.run([*asked, *token_file], capture_output=True, text=True).stderr
            subprocess.run([*entered, CANTAL, "query", "--url", "http://127.0.0.1:22682", "1", *token_file], check=True)


def test_a_cluster_is_reached_by_its_name(agents: list[Agent], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ssh = tmp_path / "ssh"  # the way to a machine on which the first agent has the usual port
    ssh.write_text(
        f"#!{sys.executable}\nimport socket, sys, threading\n"
        f"assert sys.argv[-4:] == ['-W', '127.0.0.1:22682', '--', 'root@web1'], sys.argv\n"
        f"here, there = socket.socket(fileno=0), socket.create_connection({(agents[0].host, agents[0].port)})\n"
        "def carry(one, other):\n"
        "    while some := one.recv(65536): other.sendall(some)\n"
        "    other.shutdown(socket.SHUT_WR)\n"
        "threading.Thread(target=carry, args=(here, there), daemon=True).start()\n"
        "carry(there, here)\n"
    )
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Cluster(
        "shop",
        tmp_path / "manor/clusters/shop",
        ClusterFile(hosts=(Host(login="root@web1", name="web1", address="10.0.0.1"),)),
    ).save()

    def asked(name: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([CANTAL, "peers", "--cluster", name], capture_output=True, text=True, timeout=DEADLINE_S)

    assert {line.split()[0] for line in asked("shop").stdout.splitlines()} == {"NAME", "node-2", "node-3"}
    unknown = asked("shpo")
    assert unknown.returncode == 2
    assert "unknown cluster `shpo`" in unknown.stderr
