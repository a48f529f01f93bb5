"""The three scheduler engines in their worker process: equal results, resource limits and purity."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar

import pytest

from manor.model.schedule import hash_of, parse_result
from manor.verwalter.scheduler.endpoints import add_instances
from manor.verwalter.scheduler.engines import Result, SchedulerFailed, SchedulerLoadFailed, Sources, read_sources
from manor.verwalter.scheduler.runner import TRIES, Runner, RunPreempted
from manor.verwalter.settings import Scheduler
from tests.verwalter.scheduler.inputs import input_of
from tests.verwalter.scheduler.simulated_cluster import CLUSTER, simulate, site
from tests.waiting import wait_until

pytestmark = pytest.mark.system

T = TypeVar("T")

ENTRY = "return {scheduler=function(input) %s end}"


def run(files: dict[str, str], document: dict[str, Any] | None = None, **settings: Any) -> Result:
    return with_runner(files, lambda runner: runner.run(document or {"now": 1}), **settings)


def with_runner(files: dict[str, str], act: Callable[[Runner], Awaitable[T]], **settings: Any) -> T:
    async def go() -> T:
        sources = Sources(directory="made-up", files={name: text.encode() for name, text in files.items()})
        runner = Runner(sources, Scheduler(**{"timeout": 60.0, **settings}))
        try:
            await runner.load()
            return await act(runner)
        finally:
            await runner.close()

    return asyncio.run(go())


PYTHON = """
def scheduler(input):
    newest = max(input["runtime"]["site"])
    web = {**input["runtime"]["site"][newest]["daemons"]["web"], "daemon": "web", "slot": "a", "version": newest,
           "instances": 1, "variables": {"port": "8080"}}
    living = [host for host, node in input["nodes"].items() if node["state"] == "alive"]
    return {"roles": {"site": {"template": "site/v1", "version": newest}},
            "nodes": {host: {"roles": {"site": {"daemons": {"web-a": web}, "commands": {}, "active": "a"}}}
                      for host in living}}
"""
LUA = """
local function scheduler(input)
  local newest
  for version in pairs(input.runtime.site) do newest = version end
  local nodes = {}
  for host, node in pairs(input.nodes) do
    if node.state == "alive" then
      local web = {daemon="web", slot="a", version=newest, instances=1, variables={port="8080"}}
      for key, value in pairs(input.runtime.site[newest].daemons.web) do web[key] = value end
      nodes[host] = {roles={site={daemons={["web-a"]=web}, commands={}, active="a"}}}
    end
  end
  return {roles={site={template="site/v1", version=newest}}, nodes=nodes}
end
return {scheduler=scheduler}
"""


def test_one_policy_in_three_languages_is_one_schedule() -> None:
    roles = site("{per-node: 1}").replace("commands: {migrate: {}}", "")
    cluster = CLUSTER.replace("commands: {migrate: {image: site.1, config: /m}}", "")
    document = simulate(roles, cluster)._input()
    found = []
    for files in ({"roles.yaml": roles}, {"main.py": PYTHON}, {"main.lua": LUA}):
        data = add_instances(parse_result(run(files, document).schedule).data, input_of(document))
        found.append({"nodes": data["nodes"], "instances": data["instances"]})
    assert found[0] == found[1] == found[2]
    assert sorted(found[0]["nodes"]) == ["n1", "n2", "n3"]
    assert len(found[0]["instances"]["site"]["web"]) == 3


def test_what_a_scheduler_keeps_for_itself_and_says_of_instances_is_its_own_matter() -> None:
    """The next round, which found it in its parent, ended one leader after the other."""
    entry = {"instances": 10**12, "variables": {"port": "80"}}
    placed = {"nodes": {"a": {"roles": {"site": {"daemons": {"web": entry}}}}}, "state": {"_cluster": {"modes": 7}}}
    own = {"instances": {"site": {"web": [{"address": "10.0.0.1", "port": [80]}, {"node": {}, "ready": "yes"}]}}}
    parent = parse_result({**placed, **own}).data
    assert parent["instances"] == own["instances"]
    found = add_instances(
        parse_result(placed).data, input_of({"nodes": {"a": {"state": "alive"}}, "parents": [parent]})
    )
    assert [(one["node"], one["port"]) for one in found["instances"]["site"]["web"]] == [("a", 80)]


@pytest.mark.parametrize(
    "files",
    [
        {"main.lua": ENTRY % "while true do pcall(function() while true do end end) end"},
        {"main.py": "def scheduler(input):\n while True:\n  try:\n   while True: pass\n  except BaseException: pass\n"},
    ],
)
def test_no_code_can_catch_the_end_of_its_time(files: dict[str, str]) -> None:
    with pytest.raises(SchedulerFailed, match="scheduler exceeded its limit of"):
        run(files, timeout=0.5)


def test_a_run_that_sleeps_exceeds_its_time() -> None:
    with pytest.raises(SchedulerFailed, match=r"limit of 0\.1 s"):
        run({"main.py": "import time\ndef scheduler(input): time.sleep(600)"}, timeout=0.1)


CROWDED = """
import os, time
def scheduler(input):
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    until = time.monotonic() + 1.5
    rivals = [os.fork() for _ in range(2)]
    while time.monotonic() < until:
        pass
    return {"done": True} if all(rivals) else os._exit(0)
"""


@pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="needs CONFIG_SCHED_INFO")
def test_waiting_for_a_cpu_does_not_count_towards_the_time_limit() -> None:
    assert run({"main.py": CROWDED}, timeout=1.2).schedule == {"done": True}


@pytest.mark.parametrize("name", ["io.open", "os.time", "load", "package.loaded", "debug.getinfo", "collectgarbage"])
def test_lua_has_no_way_out(name: str) -> None:
    with pytest.raises(SchedulerFailed, match=r"main\.lua:1: attempt to .*nil") as caught:
        run({"main.lua": ENTRY % f"local x = {name}() return {{}}"})
    assert name.partition(".")[0] in str(caught.value) or "nil" in str(caught.value)


@pytest.mark.parametrize(
    "files",
    [
        {"main.lua": ENTRY % "local t = {} for i = 1, 20 do t[i] = string.rep(tostring(i), 2^27) end return {}"},
        {"main.py": "def scheduler(input):\n  return {'x': len(b'a' * 2**30)}\n"},
    ],
)
def test_no_code_takes_more_memory_than_it_may(files: dict[str, str]) -> None:
    with pytest.raises(SchedulerFailed, match=r"scheduler exceeded its limit of .* memory"):
        run(files, memory=256 << 20, timeout=60.0)


def test_lua_gives_the_same_bytes_in_every_process() -> None:
    text = "local drawn = math.random(1000000) " + ENTRY % (
        "local t, names = {}, {} for i = 1, 50 do t['key' .. i * 7919 % 997] = i end "
        "for name, value in pairs(t) do names[#names + 1] = name end "
        "return {names = names, chance = drawn + math.random(1000000), object = tostring({})}"
    )
    results = [run({"main.lua": text}).schedule for _ in range(3)]
    assert len({hash_of(result) for result in results}) == 1
    assert len(results[0]["names"]) == 50


def test_python_is_deterministic_where_chance_can_be_taken_away() -> None:
    text = (
        "import random\ndrawn = random.random()\n"
        "def scheduler(i):\n  return {'r': [drawn, random.random()], 'h': hash('x'), 's': list({'a', 'b'})}\n"
    )
    assert len({hash_of(run({"main.py": text}).schedule) for _ in range(3)}) == 1


def test_modules_are_those_of_the_directory() -> None:
    lua = {"main.lua": 'local m = require("lib.m") ' + ENTRY % "return {x = m.x}", "lib/m.lua": "return {x = 7}"}
    python = {"main.py": "import m\ndef scheduler(input): return {'x': m.x}\n", "m.py": "x = 7\n"}
    for files in (lua, python):
        assert run(files).schedule == {"x": 7}
    with pytest.raises(SchedulerLoadFailed, match=r"main\.lua:1.*\.\./secret|no module"):
        run({"main.lua": 'require("../secret") ' + ENTRY % ""})


def test_files_whose_names_are_no_text_are_none_of_the_schedulers(tmp_path: Path) -> None:
    """One of them ended the daemon: the files travel as JSON."""
    (tmp_path / "main.py").touch()
    (tmp_path / os.fsdecode(b"\xff.txt")).touch()
    assert list(read_sources(tmp_path).files) == ["main.py"]


def test_what_is_printed_is_the_log_and_answers_come_back() -> None:
    python = {"main.py": "def scheduler(input):\n  print('thought')\n  return {}, 'said', {'7': {'ok': True}}\n"}
    lua = {"main.lua": ENTRY % 'print("thought") return {}, "said", {["7"]={ok=true}}'}
    for files in (python, lua):
        result = run(files)
        assert result.log.split() == ["thought", "said"]
        assert result.answers == {"7": {"ok": True}}


@pytest.mark.parametrize(
    ("files", "text"),
    [
        ({"main.py": "def scheduler(input)\n  return {}\n"}, r"main\.py.*1"),
        ({"main.lua": "return {scheduler=function() end"}, r"main\.lua:1"),
        ({"main.py": "x = 1\n"}, "no function `scheduler"),
        ({"README": ""}, r"`roles\.yaml`"),
    ],
)
def test_what_cannot_be_loaded_says_where(files: dict[str, str], text: str) -> None:
    with pytest.raises(SchedulerLoadFailed, match=text):
        run(files)


def test_what_raises_says_where() -> None:
    with pytest.raises(SchedulerFailed, match=r"main\.py:2: KeyError"):
        run({"main.py": "def scheduler(input):\n  return input['nope']\n"})
    with pytest.raises(SchedulerFailed, match="an object"):
        run({"main.py": "def scheduler(input):\n  return 7\n"})
    with pytest.raises(SchedulerFailed):
        run({"main.py": "import os\ndef scheduler(input):\n  os._exit(3)\n"})


def test_a_scheduler_sees_nothing_of_the_daemon() -> None:
    text = (
        "import os\ndef scheduler(input):\n"
        "  return {'uid': os.getuid(), 'fds': len(os.listdir('/proc/self/fd')), 'env': sorted(os.environ)}\n"
    )
    os.environ["SECRET_OF_THE_TEST"] = "1"
    found = run({"main.py": text}).schedule
    assert found["uid"] != 0 or os.getuid() != 0
    assert found["fds"] <= 6
    assert "SECRET_OF_THE_TEST" not in found["env"]


def test_who_is_in_no_hurry_gives_way() -> None:
    async def act(runner: Runner) -> None:
        later = asyncio.create_task(runner.run_later({"sleep": 30}))
        await asyncio.sleep(0.2)
        shadow = asyncio.create_task(runner.run({"sleep": 0}))
        assert (await shadow).schedule == {}
        later.cancel()

    text = "import time\ndef scheduler(input):\n  time.sleep(input['sleep'])\n  return {}\n"
    with_runner({"main.py": text}, act, timeout=40.0)
    assert issubclass(RunPreempted, SchedulerFailed)


def test_a_background_run_outlasts_a_burst_of_rounds() -> None:
    async def act(runner: Runner) -> Result:
        later = asyncio.create_task(runner.run_later({"sleep": 0.5}))
        for _ in range(2 * TRIES):
            await asyncio.sleep(0.01)
            await runner.run({"sleep": 0})
        return await later

    text = "import time\ndef scheduler(input):\n  time.sleep(input['sleep'])\n  return input\n"
    assert with_runner({"main.py": text}, act).schedule == {"sleep": 0.5}


def test_the_process_ends_with_its_daemon(tmp_path: Path) -> None:
    code = (
        "import asyncio, os\nfrom manor.verwalter.scheduler.runner import Runner\n"
        "from manor.verwalter.scheduler.engines import Sources\nfrom manor.verwalter.settings import Scheduler\n"
        "async def main():\n"
        "    runner = Runner(Sources(directory='d', files={'main.py': b'def scheduler(i): return {}'}), Scheduler())\n"
        "    await runner.load()\n    print(runner._child.process.pid, flush=True)\n    os.kill(os.getpid(), 9)\n"
        "asyncio.run(main())\n"
    )
    done = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, timeout=60)
    worker = Path(f"/proc/{int(done.stdout)}")
    wait_until(lambda: not worker.exists() or b"scheduler.worker" not in (worker / "cmdline").read_bytes())


@pytest.mark.parametrize(
    "files",
    [
        {"main.py": "def scheduler(input): return {'vars': {'x': [1.5, float('nan')]}}"},
        {"main.lua": ENTRY % "return {vars={x={1.5, 1/0}}}"},
    ],
)
def test_nan_and_infinity_are_errors_with_their_path(files):
    with pytest.raises(SchedulerFailed, match=r"NaN or infinity at `schedule\.vars\.x\.1`"):
        run(files)
