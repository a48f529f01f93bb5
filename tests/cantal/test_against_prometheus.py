"""An agent and a real Prometheus scrape the same target and must return the same results."""

from __future__ import annotations

import json
import math
import shutil
import subprocess
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.cantal.agent_runner import WITH_CONTAINERS, Agent, running
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.system

LASTS_S = 12.0  # instead of five minutes
QUERIES = (
    "free_bytes",
    'free_bytes{disk="b"}',
    'free_bytes{disk=~"a|c"}',
    "free_bytes offset 4s",
    "sum(free_bytes)",
    "avg by (kind) (free_bytes)",
    "topk(2, free_bytes)",
    "quantile(0.5, free_bytes)",
    'count_values("size", free_bytes)',
    "free_bytes / on (disk) size_bytes",
    "free_bytes * on (kind) group_left (owner) owners",
    "free_bytes > 150 or size_bytes",
    "size_bytes unless free_bytes < 250",
    "max_over_time(free_bytes[10s])",
    "absent(nothing)",
    'label_replace(free_bytes, "d", "$1", "disk", "(.*)")',
    "rate(sent_total[10s])",
    "sum by (kind) (rate(sent_total[10s]))",
    "histogram_quantile(0.9, rate(took_seconds_bucket[10s]))",
    "histogram_quantile(0.5, sum by (le) (rate(took_seconds_bucket[10s])))",
)


class _Handler(BaseHTTPRequestHandler):
    """Constant gauges, and counters that grow with the clock. Only Prometheus gets explicit timestamps."""

    def do_GET(self) -> None:
        age, at = time.time(), ""
        if self.headers["User-Agent"].startswith("Prometheus"):
            at = f" {age * 1000:.0f}"
        lines = ["# TYPE sent counter", "# TYPE took_seconds histogram"]
        for number, (disk, kind) in enumerate((("a", "ssd"), ("b", "ssd"), ("c", "hdd")), 1):
            lines += [
                f'free_bytes{{disk="{disk}",kind="{kind}"}} {number * 100}{at}',
                f'size_bytes{{disk="{disk}"}} {number * 1000}{at}',
                f'sent_total{{disk="{disk}",kind="{kind}"}} {age * number * 50}{at}',
                *(
                    f'took_seconds_bucket{{disk="{disk}",le="{le}"}} {age * number * many}{at}'
                    for le, many in (("0.1", 20), ("0.5", 70), ("2", 95), ("+Inf", 100))
                ),
            ]
        lines += [f'owners{{kind="ssd",owner="eve"}} 1{at}', f'owners{{kind="hdd",owner="bob"}} 1{at}']
        body = "\n".join([*lines, ""]).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def target() -> Iterator[str]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"127.0.0.1:{server.server_address[1]}"
    server.shutdown()
    server.server_close()


@pytest.fixture
def prometheus(tmp_path: Path, target: str) -> Iterator[str]:
    program = shutil.which("prometheus")
    if program is None:
        pytest.skip("there is no prometheus; scripts/setup installs it")
    (tmp_path / "prometheus.yml").write_text(
        "global: {scrape_interval: 2s, scrape_timeout: 1s}\n"
        f"scrape_configs: [{{job_name: disks, static_configs: [{{targets: ['{target}']}}]}}]\n"
    )
    address = f"127.0.0.1:{free_port()}"
    command = [
        program, f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/tsdb",
        f"--web.listen-address={address}",
    ]  # fmt: skip
    with (tmp_path / "prometheus.log").open("w") as log, subprocess.Popen(command, stderr=log) as process:
        yield address
        process.terminate()


def _answers(address: str, query: str, moment: float) -> dict[tuple[tuple[str, str], ...], float]:
    asked = urllib.parse.urlencode({"query": query, "time": moment})
    with urllib.request.urlopen(f"http://{address}/api/v1/query?{asked}", timeout=30) as answer:
        found = json.load(answer)["data"]["result"]
    hidden = ("instance", "target")
    return {
        tuple(sorted(p for p in one["metric"].items() if p[0] not in hidden)): float(one["value"][1]) for one in found
    }


def test_both_answer_alike(tmp_path: Path, target: str, prometheus: str) -> None:
    agent = Agent(tmp_path, 1, "--interval", "1000", WITH_CONTAINERS)
    (tmp_path / "config" / "disks.scrape.yaml").write_text(
        f"targets: ['http://{target}/metrics']\ninterval: 2s\ntimeout: 1s\n"
    )
    with running(agent):
        wait_until(lambda: _answers(prometheus, "rate(sent_total[10s])", time.time()), tolerate=OSError)
        wait_until(lambda: agent.values("rate(sent_total[10s])"), tolerate=OSError)
        time.sleep(LASTS_S)  # so that there is something to ask about
        for number, query in enumerate(QUERIES):
            # a scrape that came late or not at all, as on a busy machine, spoils one window
            earlier = 3 + number % 5
            wait_until(
                lambda query=query, earlier=earlier: _agree(prometheus, agent.address, query, time.time() - earlier),
                what=query,
                tolerate=OSError,
            )


def _agree(prometheus: str, agent: str, query: str, moment: float) -> bool:
    theirs, ours = _answers(prometheus, query, moment), _answers(agent, query, moment)
    alike = ours.keys() == theirs.keys() and all(math.isclose(ours[one], theirs[one], rel_tol=0.02) for one in theirs)
    return bool(theirs) and alike
