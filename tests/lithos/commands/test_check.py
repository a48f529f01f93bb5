"""How lithos_check, lithos_switch and the master handle invalid config files."""

from __future__ import annotations

import json
import os
import re
import signal
import threading
from pathlib import Path
from typing import Any

import pytest

from manor.host.kernel import mounts
from manor.host.kernel.files import write_whole
from manor.host.lithos_files.switch_request import SwitchRequest, request_switch
from tests.lithos.machine import SLEEPER, Machine
from tests.waiting import wait_until

PLACE = re.compile(r"^\S+:\d+:\d+: (Parse|Validation|Decode) Error: ")
WEB: dict[str, Any] = {"image": "first", "config": "/config/web.yaml"}


def own_lines(text: str) -> list[str]:
    """What is an error, without what depends on the machine the tests run on."""
    return [line for line in text.splitlines() if not line.startswith("warning:")]


def with_variables(**values: str) -> dict[str, Any]:
    return {"web": {**WEB, "variables": values}}


def test_variables_need_values_that_are_allowed(machine: Machine) -> None:
    machine.image("first", {"web": "{executable: /bin/busybox, variables: {port: !TcpPort }}"})
    for entries, expected in (
        (with_variables(), "variable `port` has no value"),
        (with_variables(port="80"), "port 80 is not in the sandbox's `allow-tcp-ports`: 1024-65535"),
        (with_variables(port="http"), "`http` is not a port"),
    ):
        machine.processes(entries)
        checked = machine.check()
        assert checked.returncode == 1
        (line,) = own_lines(checked.stderr)
        assert PLACE.match(line) and line.startswith(str(machine.root / "processes/shop.yaml")) and expected in line
    machine.processes(with_variables(port="8080", other="x"))
    assert machine.check().returncode == 0


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ({**WEB, "image": "../first"}, "has an empty, `.` or `..` component"),
        ({**WEB, "image": "a/b"}, "has 2 components; `image-dir-levels` of the sandbox asks for 1"),
        ({**WEB, "image": "missing"}, "image `missing` does not exist"),
        ({**WEB, "config": "/config/../../../etc/passwd"}, "cannot read this file of the image"),
        ({**WEB, "config": "/config/link.yaml"}, "cannot read this file of the image"),
        ({**WEB, "config": "config/web.yaml"}, "is relative"),
        ({**WEB, "kind": "Service"}, "unknown value"),
    ],
)
def test_bad_entries_are_one_clear_line_and_change_nothing(
    machine: Machine, entry: dict[str, Any], expected: str
) -> None:
    image = machine.image("first", {"web": SLEEPER})
    outside = machine.root / "outside.yaml"
    outside.write_text(json.dumps(SLEEPER))
    (image / "config/link.yaml").symlink_to(outside)
    installed = machine.processes({"web": WEB})
    before = installed.read_bytes()
    refused = machine.switch({"web": entry})
    assert refused.returncode == 1
    line, last = own_lines(refused.stderr)
    assert PLACE.match(line) and expected in line
    assert last == "lithos_switch: refused, nothing was changed"
    assert installed.read_bytes() == before
    assert not list(installed.parent.glob(".tmp.*"))


def test_a_container_config_by_itself(tmp_path: Path, machine: Machine) -> None:
    good = tmp_path / "good.yaml"
    good.write_text("_note: x\nexecutable: /bin/x\nuser_id: 1\n")
    assert machine.run("lithos_check", "--check-container", good).returncode == 0
    good.write_text("_note: x\nexecutable: /bin/x\nuser-id: 1\n")
    assert machine.run("lithos_check", "--check-container", good).returncode == 0
    for text, expected in (
        ("executable: !*Include x\n", "!*Include"),
        ("executable: /bin/x\nexecutables: y\n", "unknown keys: executables"),
    ):
        bad = tmp_path / "bad.yaml"
        bad.write_text(text)
        checked = machine.run("lithos_check", "--check-container", bad)
        assert checked.returncode == 1
        assert expected in checked.stderr and PLACE.match(checked.stderr)


def test_probes_that_prove_nothing_and_orders_that_never_begin(machine: Machine) -> None:
    base = "executable: /bin/busybox\n"
    machine.image(
        "first",
        {
            "held": base + "tcp-ports: {8080: {fd: 3}}\nreadiness: {tcp: 8080}\n",
            "two": base + "readiness: {tcp: 8080, notify: systemd}\n",
            "far": base + "readiness: {http: {port: 65536}}\n",
            "web": base,
        },
    )
    entries = {name: {**WEB, "config": f"/config/{name}.yaml"} for name in ("held", "two", "far")}
    entries["a"], entries["b"] = {**WEB, "after": ["b"]}, {**WEB, "after": ["a"]}
    entries["c"] = {**WEB, "after": ["nobody"]}
    machine.processes(entries)
    checked = machine.check()
    assert checked.returncode == 1
    lines = own_lines(checked.stderr)
    assert len(lines) == 5 and all(PLACE.match(line) for line in lines)
    for expected in (
        "port 8080 is a socket held by lithos",
        "a probe has exactly one of tcp, http, exec, notify, file; found `tcp` and `notify`",
        "port 65536 does not exist",
        "`after` forms a cycle: shop/a after shop/b after shop/a",
        "`shop/nobody` is not a configured Daemon",
    ):
        assert any(expected in line for line in lines), (expected, lines)


def test_a_directory_that_another_sandbox_could_replace_by_a_link(machine: Machine) -> None:
    machine.sandbox("other", **{"writable-paths": {"/data": "/srv"}})
    machine.sandbox("shop", **{"readonly-paths": {"/logs": "/srv/logs"}, "writable-paths": {"/data": "/srv"}})
    machine.processes({})
    checked = machine.check()
    assert checked.returncode == 1
    (told,) = [line for line in checked.stderr.splitlines() if "writes to" in line]
    assert "shop.yaml:1:" in told and "/srv/logs is in a directory that sandbox `other` writes to" in told


def test_a_broken_neighbour_does_not_block_a_switch(machine: Machine) -> None:
    machine.image("first", {"web": SLEEPER})
    machine.sandbox("other")
    machine.processes({"x": {**WEB, "image": "missing"}}, sandbox="other")
    switched = machine.switch({"web": WEB})
    assert switched.returncode == 0
    assert sum("image `missing` does not exist" in line for line in switched.stderr.splitlines()) == 1
    (machine.root / "sandboxes/other.yaml").write_text("allow-users: [")
    switched = machine.switch({"web": {**WEB, "instances": 2}})
    assert switched.returncode == 0
    warnings = [line for line in switched.stderr.splitlines() if "other.yaml" in line]
    assert len(warnings) == 1 and warnings[0].startswith("warning: ")
    assert json.loads((machine.root / "processes/shop.yaml").read_text())["web"]["instances"] == 2


def test_the_master_does_a_switch_for_root_and_leaves_a_refusal_to_the_program(machine: Machine) -> None:
    def switch(entries, **options):
        request = SwitchRequest("shop", str(machine.new_processes(entries)), **options)
        return request_switch(request, 60, str(machine.run_dir))

    machine.image("first", {"web": SLEEPER})
    installed = machine.processes({"web": WEB})
    assert switch({}) is None, "no master runs"
    machine.start()
    machine.wait_states(web_0="ready")
    assert (machine.run_dir / "switch").stat().st_mode & 0o777 == 0o600
    assert switch({"web": {**WEB, "instances": 2}}) == []
    machine.wait_states(web_0="ready", web_1="ready")

    before, broken = installed.read_bytes(), {"web": WEB, "other": {**WEB, "config": "/config/missing.yaml"}}
    assert switch(broken) is None
    assert installed.read_bytes() == before
    [warning] = switch(broken, keep_going=True)
    assert warning.startswith("warning: ") and "missing.yaml" in warning


def test_a_processes_file_that_is_none_stops_nothing(machine: Machine) -> None:
    machine.image("first", {"web": {**SLEEPER, "restart-timeout": 0}})
    installed = machine.processes({"web": WEB})
    machine.start()
    before = machine.wait_states(web_0="ready")["shop/web.0"].pid
    content = installed.read_bytes()
    bad = machine.new_processes("web: {image: first\n\tconfig: x")
    assert machine.check("--alternate-config", bad, "--sandbox", "shop").returncode == 1
    assert machine.switch("web: {image: first\n\tconfig: x").returncode == 1
    assert installed.read_bytes() == content
    installed.write_text("web: [")
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    assert machine.wait_states(web_0="ready")["shop/web.0"].pid == before
    assert re.search(r"shop\.yaml:\d+:\d+: Parse Error", machine.log())
    os.kill(machine.pid("shop/web.0"), signal.SIGKILL)
    wait_until(lambda: machine.instances()["shop/web.0"].pid not in (None, before), "a start from the record")


def test_a_broken_image_or_master_config_leaves_everything_running(machine: Machine) -> None:
    machine.image("first", {"web": SLEEPER})
    machine.image("second", {"web": "executable: relative\n"})
    machine.processes({"web": WEB})
    master = machine.start()
    before = machine.wait_states(web_0="ready")["shop/web.0"].pid
    machine.processes({"web": {**WEB, "image": "second"}})
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    status = machine.wait_states(web_0="ready")["shop/web.0"]
    assert (status.pid, status.image) == (before, "first")
    assert "/config/web.yaml:1:13: Validation Error" in machine.log()
    text = machine.config.read_text()
    machine.config.write_text("nonsense: 1")
    machine.signal(signal.SIGHUP)
    wait_until(lambda: "Restart refused" in machine.log(), "the refusal")
    assert master.poll() is None
    machine.config.write_text(text)
    machine.image("third", {"web": SLEEPER})
    assert machine.switch({"web": {**WEB, "image": "third"}}).returncode == 0
    wait_until(lambda: machine.instances()["shop/web.0"].image == "third", "supervision still works")


def test_a_master_does_not_move_away_from_its_containers(machine: Machine) -> None:
    machine.image("first", {"web": SLEEPER})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    before = machine.wait_states(web_0="ready")["shop/web.0"].pid
    machine.write_master(**{"runtime-dir": str(machine.host_dir)})
    machine.signal(signal.SIGHUP)
    wait_until(lambda: "Restart refused, going on as before: `runtime-dir` was" in machine.log(), machine.describe)
    machine.write_master()
    machine.signal(signal.SIGHUP)
    machine.restarted(2)
    assert machine.wait_states(web_0="ready")["shop/web.0"].pid == before


@pytest.mark.slow
def test_a_reader_sees_one_complete_version(machine: Machine) -> None:
    """A thousand rounds of the very function that the command installs with, and of the command some."""

    mounts.mount("processes", machine.root / "processes", "tmpfs", 0)  # which need not wait for a disk a thousand times
    machine.image("first", {"web": SLEEPER})
    installed = machine.processes({"web": WEB})
    stop, seen = threading.Event(), set()

    def read() -> None:
        while not stop.is_set():
            seen.add(installed.read_bytes())

    reader = threading.Thread(target=read)
    reader.start()
    expected = {installed.read_bytes()}
    try:
        for number in range(1000):
            text = json.dumps({"web": {**WEB, "instances": number % 7}} | {f"x{i}": WEB for i in range(40)})
            expected.add(text.encode())
            if number % 250:
                write_whole(installed, text.encode(), durable=True)
            else:
                assert machine.switch(text).returncode == 0
    finally:
        stop.set()
        reader.join()
    assert seen <= expected


@pytest.mark.slow
def test_a_missing_master_config_and_an_unknown_sandbox(machine: Machine) -> None:
    for program, words in (
        ("lithos_tree", ("-C", "/nowhere/master.yaml")),
        ("lithos_check", ("-C", "/nowhere/master.yaml")),
        ("lithos_switch", ("--master", "/nowhere/master.yaml", "shop", "/dev/null")),
        ("lithos_cmd", ("--master", "/nowhere/master.yaml", "shop", "x")),
    ):
        refused = machine.run(program, *words)
        assert refused.returncode == 1
        assert refused.stderr.startswith("Fatal error: /nowhere/master.yaml:1:1: Decode Error: "), refused.stderr
    for command in (
        ("lithos_switch", "--master", machine.config, "../sandboxes/shop", machine.new_processes({})),
        ("lithos_cmd", "--master", machine.config, "../sandboxes/shop", "x"),
        ("lithos_check", "-C", machine.config, "--sandbox", "../sandboxes/shop"),
    ):
        refused = machine.run(*command)
        assert refused.returncode == 1 and "cannot be the name of a sandbox" in refused.stderr
    refused = machine.switch({}, sandbox="nobody")
    assert refused.returncode == 1 and "there is no sandbox `nobody`" in refused.stderr
    assert machine.run("lithos_check", "--alternate-config", "/dev/null").returncode == 1
    assert machine.run("lithos_check", "--nonsense").returncode == 2


def test_with_keep_going_each_entry_reports_why_it_cannot_start(machine: Machine) -> None:
    configs = {"web": SLEEPER, "typo": {**SLEEPER, "executable": "/bin/typo"}, "invalid": "executable: relative"}
    configs["script"] = {**SLEEPER, "executable": "/script"}
    script = machine.image("first", configs) / "script"
    script.write_bytes(b"#!/bin/sh\r\n")
    script.chmod(0o755)
    entries = {name: {**WEB, "config": f"/config/{name}.yaml"} for name in configs}
    switch = ("lithos_switch", "--keep-going", "--master", machine.config, "shop")
    assert machine.switch(entries).returncode == 1
    assert machine.run(*switch, machine.new_processes({"web": {**WEB, "image": "absent"}})).returncode == 1
    assert machine.run(*switch, machine.new_processes(entries)).returncode == 0
    machine.start()

    def has_settled() -> bool:
        instances = machine.instances().values()
        failing = [instance for instance in instances if (instance.failed_starts or 0) >= 2]
        return len(failing) == 2 and any(instance.state == "ready" for instance in instances)

    wait_until(has_settled, machine.describe)
    assert "`/bin/typo`: No such file" in machine.error("shop/typo.0")
    assert "line endings" in machine.error("shop/script.0")
    assert machine.instances()["shop/invalid.0"].state == "broken"
