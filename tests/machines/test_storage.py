"""Replicated volumes through the kernel's RBD client."""

import contextlib
import os
import subprocess
import time
import uuid
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from manor.cli.demo.cluster import mac_for
from manor.deploy.provision.packages import CEPH_CLIENT_PACKAGES, CEPH_DAEMON_PACKAGES
from manor.host.ceph.config import CEPH_CONF, CONFIG_FILE, Disk, Server, StorageConfig, new_key
from manor.host.ceph.pool import MAP_OPTIONS
from manor.host.ceph.protocol import Request
from manor.host.volumes.attached import STATUS_FILE, StorageStatus, attached_path
from manor.host.volumes.presence import OwnVolumes
from manor.model.volumes.replication import Assignment, HeldVolume, Replication, Stage, image_name
from tests.data.storage import pressure
from tests.data.storage.testbed import open_testbed
from tests.machines.conftest import RELEASES, locked_image
from tests.machines.image import Variant
from tests.machines.node import Node
from tests.machines.qemu import DEADLINE_S
from tests.waiting import NODE_ERRORS, wait_until

WITH_CEPH = Variant(
    name="ceph",
    packages=(*CEPH_CLIENT_PACKAGES, *CEPH_DAEMON_PACKAGES, "procps", "openssh-server"),
    after="systemctl mask ssh smartmontools ceph-crash",
)
CALL = ("/usr/lib/manor/bin/python3", "-Im", "manor.cli.node_calls", "storage")
KEY = "app/data"
IMAGE = image_name(KEY, 1)
MIB = 1 << 20
PRESSURE_S = 60 * int(os.environ.get("MANOR_PRESSURE_MINUTES", "10"))
WRITER = "n=0; while :; do n=$((n + 1)); echo $n > /tmp/{name}-$n && echo wrote {name}-$n; sleep 0.3; done"


@pytest.fixture(scope="module", params=RELEASES, ids="debian{}".format)
def ceph_image(request):
    with locked_image(request.param, WITH_CEPH) as (directory, _):
        yield directory


def encoded(operation, **fields):
    return msgspec.json.encode(Request(operation=operation, **fields)).decode()


class StorageMachine(Node):
    """The test takes verwalter's part."""

    name = "vm"

    def call(self, operation, **fields):
        return self.run(f"{' '.join(CALL)} '{encoded(operation, **fields)}'")

    def assign(self, stage, size=256 * MIB):
        self.generation = time.time_ns()
        replication = Replication(image=IMAGE, size=size, stage=stage)
        has_existed = stage != Stage.SWITCHING_IN
        assignment = Assignment(replication=replication, generation=self.generation, has_existed=has_existed)
        self.schedule(assignment)

    def schedule(self, *assignments):
        own = OwnVolumes(node=self.name, replicated={KEY: self.name}, assignments=list(assignments))
        self.write("/var/lib/verwalter/next", msgspec.json.encode(own).decode())
        self.run("cd /var/lib/verwalter; mv next volumes.json")

    def held(self):
        return msgspec.json.decode(self.wait_for(f"sleep 1; cat {STATUS_FILE}"), type=StorageStatus).report.held

    def withdraw(self):
        """Unassign the volume, and wait for the end of an attempt to map it, which could still win the lock."""
        self.schedule()
        wait_until(
            lambda: IMAGE not in self.held(), f"the release on {self.name}", within_s=DEADLINE_S, tolerate=NODE_ERRORS
        )

    def wait_until_held(self, condition=lambda held: held.is_done):
        def check():
            held = self.held().get(IMAGE, HeldVolume())
            if held.generation != self.generation or not condition(held):
                raise ValueError(held)
            return held

        return wait_until(check, f"the volume on {self.name}", within_s=DEADLINE_S, tolerate=NODE_ERRORS)

    def acknowledged(self):
        return set(self.wait_for("grep -rhoE 'wrote vm.-[0-9]+' /var/log/lithos").split()) - {"wrote"}

    def stored(self):
        return set(self.run(f"find {attached_path(KEY)}/ -type f -size +0 -printf '%f '").split())


@contextlib.contextmanager
def client_machine(image, directory, cluster, config):
    """On the bridge of the nodes that run Ceph. Its container writes files without fsync, once it has the volume."""
    (address,) = config.clients[config.node]
    machine = StorageMachine(image, directory)
    machine.name = config.node
    machine.link = f"{config.node}-{os.getpid()}"
    machine.devices = (
        "-nic",
        f"tap,ifname={machine.link},script=no,downscript=no,model=virtio-net-pci,mac={mac_for(address)}",
    )
    with machine:
        subprocess.run(["ip", "link", "set", machine.link, "master", cluster.record.bridge, "up"], check=True)
        machine.run("systemctl is-system-running --wait || true; modprobe overlay")
        machine.run(f"cd /sys/class/net; ip address add {address}/24 dev e*; ip link set e* up")
        machine.call("configure", config=config)
        machine.call("start-agent")
        machine.schedule()
        machine.write("/etc/lithos/sandboxes/app.yaml", "own-ids: true\nvolumes-dir: /var/lib/manor/volumes/app\n")
        machine.write("/etc/lithos/processes/app.yaml", "")
        settings = "restart-timeout: 5\nvolumes: { /tmp: !Volume { name: data, owned: true } }\n"
        machine.add_container("writer", WRITER.format(name=machine.name), settings)
        try:
            yield machine
        finally:
            print(machine.run("journalctl -n 20 -u manor-storage -u lithos --no-pager | cat; dmesg | tail -n 20"))


def admit_clients(cluster, names):
    config = msgspec.json.decode(cluster.file("node1", str(CONFIG_FILE)).read_bytes(), type=StorageConfig)
    network = cluster.address("node1").rpartition(".")[0]
    added = {name: [f"{network}.{number}"] for number, name in enumerate(names, 101)}
    config = replace(config, clients=config.clients | added)
    for node in cluster.names:
        cluster.run(node, *CALL, encoded("configure", config=config.for_node(node)))
    return [config.for_node(name) for name in names]


def test_takeover_fencing_and_growth(ceph_image, tmp_path):
    with open_testbed(tmp_path) as bed, contextlib.ExitStack() as stack:
        bed.enable()
        first, second = (
            stack.enter_context(client_machine(ceph_image, tmp_path / config.node, bed.cluster, config))
            for config in admit_clients(bed.cluster, ["vm1", "vm2"])
        )
        for stage, size in ((Stage.SWITCHING_IN, 128 * MIB), (Stage.GROWING, 256 * MIB), (Stage.LIVE, 256 * MIB)):
            first.assign(stage, size)
            assert first.wait_until_held().size == size
        assert first.acknowledged()
        assert int(first.run(f"df -m --output=size {attached_path(KEY)}").split()[1]) > 200

        second.assign(Stage.LIVE)
        assert "Read-only file system" in second.wait_until_held(lambda held: held.error).error

        subprocess.run(["ip", "link", "set", first.link, "nomaster"], check=True)
        cut_at = time.monotonic()
        second.wait_until_held()
        print(f"taken over after {time.monotonic() - cut_at:.0f} s")
        assert "has not responded" in first.wait_until_held(lambda held: held.error).error
        before = first.acknowledged()
        assert second.acknowledged() | before <= second.stored()

        subprocess.run(["ip", "link", "set", first.link, "master", bed.cluster.record.bridge], check=True)
        first.wait_until_held(lambda held: "Read-only file system" in held.error)
        first.wait_for("test -z \"$(pgrep -f 'echo wrot[e]')\"")
        assert first.acknowledged() == before

        first.withdraw()
        written = second.acknowledged()
        second.run("systemctl stop manor-storage")
        assert second.run("ls /sys/bus/rbd/devices") == ""
        device = second.run(f"rbd -c {CEPH_CONF} --id manor device map -o {MAP_OPTIONS} {IMAGE}")
        second.run(f"e2fsck -fn {device}; mount -o ro {device} /mnt")
        assert written | before <= set(second.run(f"ls /mnt/{KEY}").split())


class LoneServer(StorageMachine):
    memory_mb = 1024

    def _start(self, *options):
        disk = self._directory / "osd"
        subprocess.run(["truncate", "--size=6G", disk], check=True)
        super()._start("-drive", f"file={disk},if=virtio,format=raw,cache=unsafe", *options)

    def start_ceph(self):
        """manor's daemons, with a single copy."""
        server = Server(address="192.0.2.1", id=str(uuid.uuid4()), disk=Disk(device="/dev/vdb"))
        keys = {name: new_key() for name in ("key", "admin_key", "monitor_key")}
        config = StorageConfig(node="vm", fsid=str(uuid.uuid4()), servers={"vm": server}, small_caches=True, **keys)
        self.run(f"ip link add lan type veth; ip address add {server.address}/24 dev lan; ip link set lan up")
        self.call("configure", config=replace(config, clients={"vm": [server.address]}))
        self.run(f"sed -Ei 's/^(osd_pool_default_(min_)?size) .*/\\1 = 1/' {CEPH_CONF}")
        self.call("start-monitor")
        self.wait_for(f"ceph -c {CEPH_CONF} --connect-timeout 30 mon stat")
        for operation in ("quorum", "start-osd", "create-pool", "check-fence", "start-agent"):
            self.call(operation)

    def written_mib(self, writer):
        return sum(map(int, self.wait_for(f"grep . /run/written-{writer}").split()))


@pytest.mark.timeout(PRESSURE_S + 3600)
def test_the_client_beside_an_osd_does_not_deadlock_without_memory(ceph_image, tmp_path):
    writers = ("sync", "async")
    with LoneServer(ceph_image, tmp_path) as machine:
        machine.start_ceph()
        machine.write("/pressure.py", Path(pressure.__file__).read_text())
        for mode in writers:
            machine.run(f"""
                export CEPH_CONF={CEPH_CONF}
                rbd create --size 2G --image-feature layering,exclusive-lock {mode}
                device=$(rbd device map -o {MAP_OPTIONS} {mode})
                mkfs.ext4 -q -E nodiscard $device
                mount --mkdir -o {mode} $device /mnt/{mode}
            """)
        machine.wait_for(f"grep is_clean {STATUS_FILE}")
        for mode in writers:
            machine.run(f"systemd-run -u {mode} -p OOMScoreAdjust=-900 python3 /pressure.py write /mnt/{mode}")
        machine.run("systemd-run -u hog -p OOMScoreAdjust=1000 -p Restart=always python3 /pressure.py hog")

        ends_at = time.monotonic() + PRESSURE_S
        while time.monotonic() < ends_at:
            for mode in writers:
                count = machine.written_mib(mode) // pressure.FILE_MIB
                machine.wait_for(f"sleep 15; test $(wc -l < /run/written-{mode}) -gt {count}")
                print(f"{time.strftime('%T')} {mode}: {machine.written_mib(mode)} MiB", flush=True)

        written_mib = sum(map(machine.written_mib, writers))
        kills = int(machine.run("grep oom_kill /proc/vmstat").split()[1])
        print(f"{written_mib} MiB written, and {kills} out-of-memory kills")
        print(machine.run("journalctl -u manor-storage --no-pager | cat"))
        assert kills > 0
        assert written_mib >= 4 * machine.memory_mb * PRESSURE_S / 3600
        assert machine.unit("manor-ceph-osd", "NRestarts") == "0"
        machine.run("systemctl stop hog sync async; umount /mnt/*; e2fsck -fn /dev/rbd0; e2fsck -fn /dev/rbd1")
