"""The guide to custom schedulers: its two examples, and its commands on real nodes."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from manor.verwalter.render import renderer
from manor.verwalter.render.deployer import variables_of_node
from tests.cli.demo.snapshot import installed_machines
from tests.docs.pages import DOCS, commands, is_shown, write_files
from tests.docs.procedures import Computer
from tests.waiting import NODE_ERRORS, wait_until

SCHEDULERS = DOCS.parent / "examples/custom-scheduler"
each_example = pytest.mark.parametrize("example", ["main.py", "main.lua"])
RELEASES = {name: {"daemons": {"web": {"image": f"site.{name}", "config": "/web.yaml"}}} for name in ("v9", "v10")}
NODES = {"alpha": {"state": "alive"}, "beta": {"state": "dead"}, "gamma": {"state": "suspect"}}


def run_example(example, directory, scheduled):
    """Run one round on a cluster whose last schedule has these roles."""
    (directory / "v2").mkdir()
    shutil.copy(SCHEDULERS / example, directory / "v2")
    parent = {"roles": {role: {"template": "lithos"} for role in scheduled}}
    state = {"runtime": {"site": RELEASES}, "nodes": NODES, "parents": [parent]}
    (directory / "input.json").write_text(json.dumps(state))
    command = [Path(sys.executable).with_name("verwalter-ctl"), "run-scheduler", "v2", "--input=input.json"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True)


@each_example
def test_a_node_without_templates_renders_the_newest_release(example, tmp_path, capfd):
    schedule = json.loads(run_example(example, tmp_path, ["site"]).stdout)
    assert schedule["nodes"].keys() == {"alpha", "gamma"}
    variables = variables_of_node(schedule, "alpha")["site"] | {"role": "site"}
    assert renderer.main([json.dumps(variables), "--config-dir", str(tmp_path), "--dry-run"]) == 0
    assert '"web":\n  image: "site.v10"\n  config: "/web.yaml"\n  instances: 1\n' in capfd.readouterr().out


@each_example
def test_another_project_is_not_dropped(example, tmp_path):
    done = run_example(example, tmp_path, ["shop", "site"])
    assert done.returncode == 7
    assert "this would drop shop" in done.stderr


def write_site(directory, greeting):
    """Write a native project whose daemon `web` prints the greeting, and then waits."""
    for name in ("bin", "config", "dev", "etc", "proc", "sys"):
        (directory / greeting / name).mkdir(parents=True, exist_ok=True)
    shutil.copy(shutil.which("busybox"), directory / greeting / "bin")
    script = f"echo {greeting}; exec /bin/busybox sleep 9999"
    config = {"executable": "/bin/busybox", "arguments": ["sh", "-c", script], "user-id": 1000}
    (directory / greeting / "config/web.yaml").write_text(yaml.safe_dump(config))
    (directory / "manor.yaml").write_text(f"roles: {{ site: {{ image: ./{greeting} }} }}\n")


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.example
@pytest.mark.timeout(900)
def test_the_guide_works_as_written(tmp_path):
    guide = (SCHEDULERS / "README.md").read_text()
    trial, activation = guide.split("## Make it active")
    with installed_machines(2) as cluster:
        user = Computer(cluster, tmp_path / "config", tmp_path / "site")

        def succeeds(command):
            return user.run(command, status=None).returncode == 0

        def follow(text):
            for command, shown in commands(text):
                if "shadow diff" in command:  # a restarted verwalter needs an election and a round first
                    wait_until(lambda command=command: succeeds(command), command, tolerate=NODE_ERRORS)
                output = user.run(command).stdout
                assert [line for line in shown if not is_shown(line, output)] == []

        def greeters(greeting):
            logs = {node: cluster.file(node, "/var/log/lithos/output/site/web.0.log") for node in cluster.names}
            return {node for node, log in logs.items() if log.exists() and greeting in log.read_text().splitlines()}

        write_site(user.directory, "first")
        user.manor("setup", "--default-sandbox", *cluster.names)
        user.manor("deploy")
        write_files(guide, user.directory)
        (user.directory / "nodes/verwalter/scheduler/v2").mkdir()
        shutil.copy(SCHEDULERS / "main.py", user.directory / "nodes/verwalter/scheduler/v2")
        follow(trial)
        assert greeters("first") == set()  # the built-in scheduler calls its instance `web-a.0`
        follow(activation)
        wait_until(lambda: len(greeters("first")) == 2, "an instance on each node", tolerate=NODE_ERRORS)
        write_site(user.directory, "second")
        user.manor("deploy")
        wait_until(lambda: len(greeters("second")) == 2, "the new release on each node", tolerate=NODE_ERRORS)
