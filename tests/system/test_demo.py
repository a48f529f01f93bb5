"""`manor demo` end to end: deployment, faults and cleanup."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from manor.cli.demo.cluster import Cluster
from manor.cli.demo.load_generator import read_book, sign_book
from manor.cli.demo.main import DIRECTORY, prune_images
from manor.host.kernel import cgroups, mounts, netlink
from manor.http.client import Client
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.alone("demo")]

LABEL = "demo"
MANOR = str(Path(sys.executable).with_name("manor"))


def what_is_left() -> list[str]:
    """Links, mounts, cgroups and processes of a demo on this machine."""
    found = [f"link {name}" for name in netlink.link_names() if name.startswith((f"mnr-{LABEL}", f"{LABEL}-"))]
    found += [f"mount {mount.target}" for mount in mounts.read_mounts() if mount.target.startswith(str(DIRECTORY))]
    for hierarchy in cgroups.layout().hierarchies:
        if (hierarchy / f"manor-{LABEL}").exists():
            found.append(f"group {hierarchy}/manor-{LABEL}")
    found += [f"process {pid}" for pid in cgroups.processes(f"/manor-{LABEL}", recursive=True)]
    return found


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.longest
@pytest.mark.timeout(2400)
def test_the_demo_deploys_both_projects_to_three_nodes() -> None:
    try:
        demo = subprocess.run([MANOR, "demo", "--keep"], input="", capture_output=True, text=True, timeout=2000)
        assert demo.returncode == 0, demo.stdout[-6000:] + demo.stderr[-2000:]
        cluster = Cluster.open(DIRECTORY)
        first, second, third = map(cluster.address, cluster.names)
        sign_book(first, "Ann", "signed on the first node")
        assert "signed on the first node" in read_book(third)
        assert f"Compose app    http://{first}:8001/" in demo.stdout, demo.stdout[-6000:]
        assert b"Hello from Compose!" in Client(f"http://{second}:8001/").ask("GET", "/").body
    finally:
        subprocess.run([MANOR, "demo", "--clean"], capture_output=True, timeout=300)
    assert what_is_left() == []


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.timeout(2400)
def test_the_tutorials_job_from_building_to_broken_networks() -> None:
    demo = subprocess.run(
        [MANOR, "demo", "--check"], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=2300
    )
    assert demo.returncode == 0, demo.stdout[-6000:] + demo.stderr[-2000:]
    for load in ("the release", "the broken release", "the upgrade"):
        assert re.search(rf"requests during {load}, failed +\d{{2,}}, 0\n", demo.stdout), demo.stdout
    limits = re.findall(r"^  \S.* \(wanted: ([\d.]+) s\)$", demo.stdout, re.MULTILINE)
    assert limits == ["3.5", "4", "25", "2", "8", "8"], demo.stdout[-6000:]  # beside what verwalter needed
    for figure in (
        "nothing has changed",
        "the Compose project answers on every node",
        "`manor logs -f`",
        "killed: removed from nginx",
        "connected again: one leader",
    ):
        assert figure in demo.stdout
    assert what_is_left() == []


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_a_demo_that_was_killed_is_taken_away_by_clean() -> None:
    with subprocess.Popen(
        [MANOR, "demo", "--nodes", "1"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    ) as demo:
        assert demo.stdout is not None
        for line in demo.stdout:
            if "installing" in line:  # machines run, and one of manor's commands is at work on them
                break
        else:
            pytest.fail(f"the demo ended with {demo.wait()} before its site answered")
        assert len(what_is_left()) > 10
        demo.send_signal(signal.SIGKILL)
    clean = subprocess.run([MANOR, "demo", "--clean"], capture_output=True, text=True, timeout=300)
    assert (clean.returncode, clean.stdout) == (0, "removed\n")
    assert what_is_left() == []
    again = subprocess.run([MANOR, "demo", "--clean"], capture_output=True, text=True, timeout=300)
    assert (again.returncode, again.stdout) == (0, "nothing to remove\n")


def test_of_former_runs_only_what_deliveries_share_is_kept(tmp_path: Path) -> None:
    place = tmp_path / "images/node1/site"
    for path in (".objects/shared", "deploy.1/bin/sh", ".staging/half"):
        (place / path).parent.mkdir(parents=True, exist_ok=True)
        (place / path).touch()
    prune_images(tmp_path / "images", before=0)
    wait_until(lambda: not (tmp_path / "gone").exists(), "all else is gone", within_s=60, tolerate=NODE_ERRORS)
    assert sorted(path.relative_to(place).as_posix() for path in place.rglob("*")) == [".objects", ".objects/shared"]


@pytest.mark.parametrize(
    ("options", "error"),
    [(["--nodes", "0"], "0 is not within 1 to 30"), (["--nodes", "x"], "invalid int"), (["--chek"], "unrecognized")],
)
def test_a_wrong_option_is_one_line_and_status_2(options: list[str], error: str) -> None:
    refused = subprocess.run([MANOR, "demo", *options], capture_output=True, text=True, timeout=60)
    assert refused.returncode == 2
    assert error in refused.stderr.splitlines()[-1]
    assert what_is_left() == []
