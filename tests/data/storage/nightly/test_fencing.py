"""The ways in which Ceph's defaults lose data or hide a fault, and a planted defect for each invariant."""

import contextlib
import json
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from manor.data.storage import attachment, conversion
from manor.host.ceph import pool as ceph_pool
from manor.host.volumes.disk import sealed_copy
from manor.model.schedule_parts import Schedule
from tests.data.storage.testbed import WAIT_S
from tests.data.storage.traffic import request
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1800)]

AGENTS_ONLY = "meta l4proto { tcp, udp } th dport { 8379, 22682 }"
SAME_PID = """[Service]
ExecStart=
ExecStart=+unshare --pid --fork --kill-child timeout 0 ceph-osd -f -c /etc/manor/ceph/ceph.conf -i ${ID} --setuser ceph
"""


@pytest.fixture
def bed(deployed):
    deployed.wait_until_healthy()
    with deployed.traffic.running():
        deployed.check()
        yield deployed


def edit_code(bed, node, module, before, after):
    (file,) = (bed.cluster.spec(node).disk / "usr/lib/manor").glob(f"lib/**/{module.__name__.replace('.', '/')}.py")
    assert before in file.read_text()
    file.write_text(file.read_text().replace(before, after))
    for cached in file.parent.glob(f"__pycache__/{file.stem}.*"):
        cached.unlink()


@contextlib.contextmanager
def planted(bed, module, old, new):
    """Change the nodes' code, and attach the volume again."""

    def edit(before, after):
        for node in bed.cluster.names:
            edit_code(bed, node, module, before, after)
            bed.cluster.run(node, "systemctl", "restart", "manor-storage")

    edit(old, new)
    bed.manor("volumes", "move", "files", bed.others(bed.holder())[0])
    yield
    edit(new, old)


def test_a_node_that_is_cut_off_stops_serving_and_stays_fenced(bed):
    old = bed.holder()
    other = bed.others(old)[0]
    with bed.partitioned(old):
        wait_until(lambda: not bed.runs_app(old), "the end of the old container", within_s=WAIT_S, tolerate=NODE_ERRORS)
        with pytest.raises(OSError):
            request(bed.cluster.address(old), "GET", "/")
        bed.check(other)
        fences = json.loads(bed.ceph(other, "osd", "dump", "--format=json"))["blocklist"]
        years = [
            int(until[:4]) for client, until in fences.items() if client.startswith(f"{bed.cluster.address(old)}:")
        ]
        assert years and min(years) >= time.gmtime().tm_year + 9
    bed.check(old)


def test_a_wrong_schedule_makes_no_second_writer(bed):
    old = bed.holder()
    other = bed.others(old)[0]
    with bed.partitioned(old, only=AGENTS_ONLY):
        wait_until(
            lambda: "map failed" in bed.storage(other).volumes[0].error,
            "a refused mapping",
            within_s=WAIT_S,
            tolerate=NODE_ERRORS,
        )
        assert list(filter(bed.runs_app, bed.cluster.names)) == [old]
        bed.check(old)
    bed.wait_until_healthy()
    bed.check()


def test_a_node_without_its_mount_starts_no_empty_service(bed):
    """Two nodes are lost, and the third boots with the service in its configuration and is told to start it."""
    node = bed.holder()
    with bed.powered_off(*bed.others(node)):
        with bed.powered_off(node):
            pass
        status = bed.cluster.file(node, "/run/lithos/status.json")
        wait_until(
            lambda: "awaits_schedule" in status.read_text(),
            "the wait for a leader",
            within_s=WAIT_S,
            tolerate=NODE_ERRORS,
        )
        assert "is not attached now" in bed.manor("node", "start-services", node, "--yes", status=1)
        assert not bed.runs_app(node)
        assert not bed.cluster.file(node, "/var/lib/manor/volumes/ledger/files").exists()
    bed.check()


def test_daemons_that_serve_data_but_grant_no_lock_are_a_problem(bed):
    def restart_with(old, new):
        for node in bed.cluster.names:
            (file,) = bed.cluster.file(node, "/usr/lib").glob(f"*/rados-classes/{old}")
            file.rename(file.with_name(new))
            bed.cluster.run(node, "systemctl", "restart", "manor-ceph-osd")

    restart_with("libcls_lock.so", "hidden")
    message = "replicated storage is unavailable: no lock can be taken in the pool: Operation not supported"
    bed.wait_for_problem("storage_unavailable", message=message)
    restart_with("hidden", "libcls_lock.so")
    bed.check()


@pytest.mark.parametrize("setting", ["", "UnsetEnvironment=CEPH_USE_RANDOM_NONCE\n"], ids=["shipped", "planted"])
def test_osds_return_from_a_power_loss_with_their_old_pids(bed, setting):
    """The shipped unit gives them new addresses. Without that, Ceph 16 is stuck until the agents make it peer."""

    def addresses():
        return {osd["public_addr"] for osd in json.loads(bed.ceph("node1", "osd", "dump", "--format=json"))["osds"]}

    drop_ins = {}
    for node in ("node2", "node3"):
        drop_ins[node] = bed.cluster.spec(node).disk / "etc/systemd/system/manor-ceph-osd.service.d/pid.conf"
        drop_ins[node].parent.mkdir(exist_ok=True)
        drop_ins[node].write_text(SAME_PID + setting)
        bed.cluster.run(node, "sh", "-c", "systemctl daemon-reload && systemctl restart manor-ceph-osd")
    bed.wait_until_healthy()
    before = addresses()
    with bed.powered_off(*drop_ins):
        pass
    bed.wait_until_healthy()
    bed.check()
    assert setting or len(addresses() - before) >= len(drop_ins)
    for file in drop_ins.values():
        file.unlink()


def test_a_full_pool_is_a_problem_and_loses_nothing(bed):
    with bed.full_pool("node1"):
        bed.wait_for_problem("storage_full", severity="critical")
        bed.wait_for_problem("storage_unavailable", message="replicated storage is unavailable: the pool is full")
    bed.check()


@contextlib.contextmanager
def dying_before(bed, module, line, command):
    """The holder loses power when a command has brought it to a line of a method."""
    stall = f'open("/run/stalled", "w"); __import__("time").sleep(600); {line}'
    with ThreadPoolExecutor(1) as pool:
        node = bed.holder()
        edit_code(bed, node, module, line, stall)
        bed.cluster.run(node, "systemctl", "restart", "manor-storage")
        pool.submit(command)  # its result depends on the node that it talks to
        wait_until(bed.cluster.file(node, "/run/stalled").exists, "that line", within_s=WAIT_S, tolerate=NODE_ERRORS)
        with bed.powered_off(node):
            edit_code(bed, node, module, stall, line)
            yield node


def test_the_next_node_finishes_a_committed_load(deployed, tmp_path):
    bed = deployed
    bed.wait_until_healthy()
    bed.manor("volumes", "save", "files", tmp_path / "files.tar.gz")
    bed.traffic.write(bed.cluster.address("node1"), "uploads", 60)
    load = partial(bed.manor, "volumes", "load", "--yes", "files", tmp_path / "files.tar.gz")
    with dying_before(bed, sealed_copy, "self.volume.swap_in(self._path)", load) as node:
        survivor = bed.cluster.address(bed.others(node)[0])
        assert bed.traffic.lost(survivor) == bed.traffic.acknowledged[-1:]
        assert "a load is complete" in bed.manor("volumes", "wait", "files")
        (operation,) = Schedule(bed.agent().get("/v1/schedule")["data"]).operations.values()
        bed.manor("volumes", "load", "--yes", "files", f"{node}:{operation.kept['ledger/files']}")
        assert bed.traffic.lost(survivor) == []


@pytest.mark.parametrize(("line", "fails_over"), [("self.copy_out(final=True)", True), ("self.local.swap_in(", False)])
def test_a_node_dies_while_the_volume_switches_to_its_disk(bed, line, fails_over):
    with dying_before(bed, conversion, line, partial(bed.deploy, {"replicated": False})) as node:
        if fails_over:
            bed.check()
        else:
            wait_until(
                lambda: f"the disk of {node}" in bed.storage().volumes[0].error,
                "the refusal",
                within_s=WAIT_S,
                tolerate=NODE_ERRORS,
            )
    wait_until(lambda: not bed.storage().volumes, "the conversion", within_s=WAIT_S, tolerate=NODE_ERRORS)
    bed.check()
    bed.wait_until_healthy()
    bed.deploy()


def test_without_sync_the_invariant_finds_lost_writes(bed):
    with planted(bed, attachment, "remount,sync", "remount,async"):
        node = bed.holder()
        bed.traffic.write(bed.cluster.address(node), "uploads", 60)
        with bed.powered_off(node):
            lost = bed.traffic.lost(bed.cluster.address(bed.others(node)[0]))
    bed.traffic.acknowledged.clear()
    assert "uploads" in {write.store for write in lost}


def test_without_an_exclusive_mapping_the_invariant_finds_two_writers(bed):
    with planted(bed, ceph_pool, '"exclusive,noshare', '"noshare'), bed.partitioned(bed.holder(), only=AGENTS_ONLY):
        assert wait_until(bed.traffic.forks, "two writers", within_s=WAIT_S, tolerate=NODE_ERRORS)
