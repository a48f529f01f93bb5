"""The real probe, in private namespaces that imitate unsuitable servers."""

import os
import subprocess
from unittest.mock import Mock

import pytest

from manor.deploy.provision import requirements, sandboxes
from manor.deploy.provision.errors import SetupFailed
from manor.lithos.process_config import DEFAULT_SANDBOX_TEXT
from manor.model.allowances import Allowances

pytestmark = pytest.mark.system

# Nothing of this machine's own packages, disks, settings or kind may decide a test.
SUITABLE = """
fake() { printf '#!/bin/sh\n%s\n' "$2" > "/run/bin/$1"; chmod +x "/run/bin/$1"; }
cover() { echo "$2" > covering; mount --bind covering "$1"; }
package() { printf 'Package: a\nVersion: 1\nArchitecture: all\nStatus: install ok %b\n' "$1" > /var/lib/dpkg/status; }
mkdir -p lib/dpkg lib/apt/lists
: > lib/dpkg/status
mount --bind lib /var/lib
mount -t tmpfs none /var/cache
mount -t tmpfs none /run
cp -a /etc/alternatives /run
mount -t tmpfs none /etc
mv /run/alternatives /etc
mkdir /run/bin
PATH=/run/bin:$PATH
fake systemd-detect-virt false
fake systemctl true
fake df 'echo; echo disk 0 0 9000000'
"""
NO_VETH = """fake ip '[ "$4" != veth ]' """
IPV6_ONLY = "ip link set lo up; ip -6 route add default dev lo"
RAMFS = "mkdir -p /var/lib/manor; mount -t ramfs none /var/lib/manor"


class Server:
    login = "web1"

    def __init__(self, directory, condition="", prefix=""):
        self.directory = directory
        self.condition = condition
        self.prefix = prefix
        self.display = Mock()

    def run(self, script, *arguments):
        outer = f'{SUITABLE}{self.condition}\nexec {self.prefix} sh -euc "$@"'
        command = ["unshare", "--mount", "--net", "sh", "-ec", outer, "sh", script, "sh", *arguments]
        return subprocess.check_output(command, cwd=self.directory, env={"PATH": f"/usr/sbin:{os.defpath}"}, text=True)

    def warnings(self, runs_compose=True):
        requirements.refuse_unmet(requirements.find_unmet(self, self.display), self.display, runs_compose=runs_compose)
        return [call.args[0] for call in self.display.say.call_args_list]


@pytest.mark.parametrize(
    "condition",
    [
        "",
        "fake systemd-detect-virt 'echo lxc'",
        "fake python3 'exit 127'",
        "mount -o remount,bind,noexec,nodev /var/lib",
        f"{IPV6_ONLY}; ip route add default dev lo",
        "echo '#includedir /etc/sudoers.d' > /etc/sudoers",
    ],
)
def test_what_works_is_accepted_silently(tmp_path, condition):
    assert Server(tmp_path, condition).warnings() == []


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        (RAMFS, r"/var/lib/manor \(ramfs\) cannot be id-mapped.*mount ext4"),
        ("mount -o remount,bind,ro /var/lib", "/var/lib is read-only"),
        ("cover /proc/sys/user/max_user_namespaces 0", "turned off; set user.max_user_namespaces=15000"),
        ("fake uname 'echo 5.15.0'", "Linux 5.15.0.*boot the distribution's own kernel"),
        ("fake uname 'echo 4.19.0'; fake systemd-detect-virt 'echo openvz'", r"\(openvz\).*use a virtual machine"),
        (f"{NO_VETH}; fake uname 'echo 6.1.0-gone'", "veth.*/lib/modules/6.1.0-gone is missing, so reboot"),
        (f"{NO_VETH}; mkdir k; echo 1 > k/modules_disabled; mount -B k /proc/sys/kernel", "add veth to /etc/modules"),
        ("cover /proc/cpuinfo 'flags : sse2 pni'", "lacks SSE4.2"),
        ("echo 'root ALL=(ALL) ALL' > /etc/sudoers", "add `@includedir"),
        (r"package 'installed\nDepends: absent'", "apt cannot install anything.*--fix-broken"),
    ],
)
def test_what_cannot_work_is_refused_with_one_remedy(tmp_path, condition, expected):
    with pytest.raises(SetupFailed, match=f"^web1: .*{expected}.*\nnothing was changed$"):
        Server(tmp_path, condition).warnings()


@pytest.mark.parametrize("prefix", ["unshare --map-root-user", "setpriv --bounding-set=-sys_admin --inh-caps=-all"])
def test_an_unprivileged_container_is_refused_for_any_cluster(tmp_path, prefix):
    with pytest.raises(SetupFailed, match=r"^web1: root cannot create .*\(lxc\).*virtual machine\nnothing"):
        Server(tmp_path, "fake systemd-detect-virt 'echo lxc'", prefix).warnings(runs_compose=False)


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        (IPV6_ONLY, "only for IPv6"),
        ("fake df 'echo; echo disk 0 0 921600'", "only 900 MiB are free"),
        ("cover /proc/meminfo 'MemTotal: 204800 kB'", "has 200 MiB of memory"),
        ("package half-configured", "has not finished installing a;"),
        ("""fake mknod '[ $1 != loop ] && /bin/mknod "$@"'""", "loop module, which builds"),
        (f"{RAMFS}; mkdir /etc/manor; touch /etc/manor/cluster.key", "cannot be id-mapped"),
    ],
)
def test_a_limitation_or_a_problem_of_an_existing_node_is_a_warning(tmp_path, condition, expected):
    (warning,) = Server(tmp_path, condition).warnings()
    assert warning.startswith("warning: web1: ") and expected in warning


def test_a_cluster_without_compose_needs_no_id_mapping(tmp_path):
    assert len(Server(tmp_path, RAMFS).warnings(runs_compose=False)) == 1


def test_setup_waits_for_cloud_init_and_judges_what_it_leaves(tmp_path, monkeypatch):
    monkeypatch.setattr(requirements, "_POLL_S", 0)
    server = Server(tmp_path, f"{RAMFS}; fake systemctl 'echo 7 cloud-final.service start waiting'")
    server.display.node.side_effect = lambda *_: setattr(server, "condition", "")
    assert server.warnings() == []
    server.display.node.assert_called_once_with("web1", "waiting for cloud-init")


def test_setup_waits_for_apt_but_not_for_ever(tmp_path, monkeypatch):
    monkeypatch.setattr(requirements, "_POLL_S", 0)
    locked = "import fcntl, subprocess, sys; fcntl.lockf(f := open('/var/lib/apt/lists/lock', 'w'), fcntl.LOCK_EX)"
    server = Server(tmp_path, prefix=f'python3 -c "{locked}; subprocess.run(sys.argv[1:])"')
    elsewhere = """unshare --mount sh -c 'mount -t tmpfs none /var/lib/apt/lists; exec "$@"' sh"""
    bystander = Server(tmp_path, prefix=f"{server.prefix} {elsewhere}")
    bystander.display.node.side_effect = AssertionError("waits for the apt of another mount namespace")
    assert bystander.warnings() == []
    with monkeypatch.context() as patch, pytest.raises(SetupFailed, match=r"python3 \(PID \d+\) still locks apt"):
        patch.setattr(requirements, "_BUSY_WITHIN_S", 0)
        server.warnings()
    server.display.node.side_effect = lambda *_: setattr(server, "prefix", "")
    assert server.warnings() == []
    server.display.node.assert_called_once()


@pytest.mark.parametrize("setting", ["allowtcpforwarding no", "disableforwarding yes"])
def test_an_sshd_without_forwarding_is_refused_if_the_login_uses_it(tmp_path, setting):
    condition = f"export SSH_CONNECTION='192.0.2.1 5 192.0.2.2 22'; fake sshd 'echo {setting}'; fake ss "
    assert Server(tmp_path, condition + "true").warnings() == []
    with pytest.raises(SetupFailed, match="AllowTcpForwarding local"):
        Server(tmp_path, condition + r"""'echo \"sshd'""").warnings()


def test_a_path_without_id_mapping_is_allowed_only_for_reading(tmp_path, monkeypatch):
    """ramfs stands in for NFS and CIFS."""
    (tmp_path / "default.yaml").write_text(DEFAULT_SANDBOX_TEXT)
    mounted = "mkdir -p -m 700 /var/lib/shop; mkdir -p /var/lib/shop/nfs /var/lib/shop/disk /etc/lithos"
    mounted += "; mount -t ramfs none /var/lib/shop/nfs; cp default.yaml /etc/lithos/default-sandbox.yaml"
    server = Server(tmp_path, f"{mounted}; echo root:x:0:0::/:/bin/sh > /etc/passwd")
    cluster = Mock(file=Mock(etc=None, hosts=[server]), remote=lambda _: server)
    written = []
    monkeypatch.setattr(sandboxes, "_write", lambda *arguments: written.append(arguments[-1]))

    with pytest.raises(SetupFailed, match=r"cannot write to /var/lib/shop/nfs \(ramfs\).*--read-path"):
        sandboxes.allow(cluster, "shop", Allowances(writable_paths=("/var/lib/shop/disk", "/var/lib/shop/nfs")), print)
    assert not written
    remedy = Allowances(readonly_paths=("/var/lib/shop/nfs",), writable_paths=("/var/lib/shop/disk",))
    sandboxes.allow(cluster, "shop", remedy, print)
    assert sandboxes.parse_sandbox(written[0], "shop.yaml").allowances.covers(remedy)
