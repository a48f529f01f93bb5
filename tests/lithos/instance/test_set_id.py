"""Set-id programs, file capabilities and added capabilities work inside a container, and give nothing on the node."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from manor.host.container.plan import capability_mask
from manor.image_delivery.attributes import ATTRIBUTES_FILE
from manor.image_delivery.privileges import CAPABILITY_XATTR, PRIVILEGES_FILE, Privileges, format_privileges
from manor.lithos.validation.capabilities import USEFUL_EXTRAS, explain_no_effect
from manor.lithos.validation.results import OWN_ROOT_CAPABILITIES
from tests.lithos.instance.test_own_ids import WEB, config, run
from tests.lithos.machine import shell
from tests.waiting import wait_until

# busybox would give up its privileges.
WHO = r"""
#include <linux/capability.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>
int main(void) {
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct sets[2];
    syscall(SYS_capget, &header, sets);
    printf("%d:%d:%x\n", geteuid(), getegid(), sets[0].permitted);
}
"""
PROGRAMS = {
    b"setuid": Privileges(0o4000),
    b"setgid": Privileges(0o2000),
    b"capable": Privileges(0, capability_mask(["CHOWN", "NET_ADMIN", "BPF"]), 0, True),
}
SCRIPT = "echo $(/plain) $(/setuid) $(/setgid) $(/capable)"
ROOT = f"{capability_mask(OWN_ROOT_CAPABILITIES):x}"
GAINED = f"9:9:0 0:9:{ROOT} 9:50:0 9:9:1"
UNCHANGED = " ".join(["9:9:0"] * 4)
USER = "user-id: 9\ngroup-id: 9\n"


@pytest.fixture
def image(machine):
    machine.default_sandbox()
    image = machine.image("shop/first")
    subprocess.run(["cc", "-static", "-xc", "-o", image / "plain", "-"], input=WHO.encode(), check=True)
    for name in PROGRAMS:
        os.link(image / "plain", image / name.decode())  # as delivery stores equal files
    (image / ATTRIBUTES_FILE).write_text("755 0:50 setgid\n")
    (image / PRIVILEGES_FILE).write_bytes(format_privileges(PROGRAMS))
    return image


def change_sandbox(machine, options):
    file = machine.root / "default-sandbox.yaml"
    file.write_text(json.dumps(json.loads(file.read_text()) | options))


def test_privileges_are_gained_only_if_config_and_sandbox_agree(machine, image):
    assert run(machine, SCRIPT, f"{USER}set-id: true") == [GAINED]
    assert run(machine, "/setuid", f"{USER}set-id: true\ndrop-capabilities: [ALL]") == ["0:9:0"]
    assert run(machine, SCRIPT, USER) == [UNCHANGED]
    change_sandbox(machine, {"allow-set-id": False})
    assert run(machine, SCRIPT, f"{USER}set-id: true") == [UNCHANGED]
    change_sandbox(machine, {"allow-set-id": True, "own-ids": False, "allow-users": [9], "allow-groups": [9]})
    (image / "setuid").chmod(0o4755)
    assert run(machine, SCRIPT, f"{USER}set-id: true") == [UNCHANGED]


def test_the_container_is_otherwise_the_same_as_through_bubblewrap(machine, image):
    script = """grep -E '^(Cap|Seccomp:|Sig[BI]|Groups)' /proc/self/status; hostname; ls /proc/self/fd /..
    cut -d: -f3 /proc/self/cgroup; cut -d' ' -f5,6 /proc/self/mountinfo | sort"""
    options = "hostname: own\npid-1: true\nnetworks: [default]\nvolumes: {/data: !Volume {name: data}}\n"
    usual = [line.replace("/ ro,nosuid,", "/ ro,") for line in run(machine, script, options)]
    assert run(machine, script, f"{options}set-id: true") == usual
    links = [f"/proc/self/ns/{kind}" for kind in ("cgroup", "ipc", "mnt", "pid", "user", "uts")]
    inside = run(machine, " && ".join(f"readlink {link}" for link in links), "set-id: true")
    assert set(inside).isdisjoint(map(os.readlink, links))


@pytest.mark.slow
def test_a_daemon_its_check_and_exec_gain_privileges_and_it_is_adopted(machine, image):
    check = {"exec": ["/bin/sh", "-c", f'test "$({SCRIPT})" = "{GAINED}"'], "timeout": 60}
    script = f"trap exit TERM; {SCRIPT}; sleep 1000 & wait"
    machine.image("shop/first", {"web": shell(script, user_id=9, group_id=9, set_id=True, pid_1=True, readiness=check)})
    machine.processes(WEB)
    machine.start()
    pid = machine.wait_states(web_0="ready")["shop/web.0"].pid
    wait_until(lambda: machine.said(GAINED), machine.describe)
    for user, script, expected in (
        ("9:9", SCRIPT, GAINED),
        ("0:0", "/plain", f"0:0:{ROOT}"),
        ("5:5", "/plain", "5:5:0"),
    ):
        words = [f"--user={user}", "--in", "shop/web.0", "sh", "-c", f"{script}; grep Seccomp: /proc/self/status"]
        done = machine.run("lithos_cmd", "--master", machine.config, *words)
        assert done.stdout == f"{expected}\nSeccomp:\t2\n", done.stderr
    change_sandbox(machine, {"allow-set-id": False})
    machine.kill()
    machine.start()
    wait_until(lambda: "sandbox changed (allow-set-id)" in repr(machine.instances()), machine.describe)
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: machine.said(UNCHANGED), machine.describe)
    assert machine.stop() == 0
    assert machine.leftovers() == []


def test_a_user_of_the_node_gains_nothing(machine, image):
    def as_node_user(program, **options):
        return subprocess.check_output([program], user=9, group=9, extra_groups=[], text=True, **options).strip()

    script = "cp -p /setuid /data/ && cp -p /setuid /written && echo copied; sleep 1000"
    volume = "volumes: {/data: !Volume {name: data}}\nset-id: true\n"
    machine.image("shop/first", {"web": config(script, f"{volume}writable-root: true")})
    machine.processes(WEB)
    machine.start()
    wait_until(lambda: machine.said("copied"), machine.describe)
    root = Path(f"/proc/{machine.wait_states(web_0='ready')['shop/web.0'].pid}/root")
    (layer,) = machine.run_dir.glob("*/*/tmpfs/upper")
    assert (image / "setuid").stat().st_mode & 0o7000 == 0
    assert CAPABILITY_XATTR not in os.listxattr(image / "capable")
    assert as_node_user(image / "setuid") == "9:9:0"
    for program in (machine.root / "volumes/shop/data/setuid", layer / "setuid", root / "written"):
        assert program.stat().st_mode & 0o4000
        with pytest.raises(PermissionError):
            as_node_user(program)
    for name in ("setuid", "setgid", "capable", "written", "data/setuid"):  # even if root opens the directory for them
        assert as_node_user(f"./{name}", cwd=root) == "9:9:0"
    assert run(machine, "/data/setuid", USER + volume) == ["9:9:0"]


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("4000 0 0 0 ../plain", ":1:1: expected"),
        ("4777 0 0 0 plain", ":1:1: expected"),
        ("4000 0 0 0 link", ": `link`"),
    ],
)
def test_a_bad_list_of_privileges_refuses_the_start(machine, image, line, problem):
    (image / "link").symlink_to(image / "plain")
    (image / PRIVILEGES_FILE).write_text(line)
    with pytest.raises(AssertionError, match=PRIVILEGES_FILE + problem):
        run(machine, "true", "set-id: true")
    assert (image / "plain").stat().st_mode & 0o7000 == 0


def test_an_allowed_capability_works_unless_manor_says_that_it_will_not(machine, image):
    uses = {
        "DAC_READ_SEARCH": "cat /private",
        "SYS_PTRACE": "readlink /proc/$other/cwd",
        "MKNOD": "mknod /null c 1 3",
        "SYS_ADMIN": "mount -t tmpfs none /tmp",
        "SYS_NICE": "renice -n -1 -p $$",
        "SYS_RESOURCE": "ulimit -Hn 2000",
    }
    assert uses.keys() >= USEFUL_EXTRAS
    (image / "private").touch()
    (image / "etc/passwd").write_text("app:x:9:9::/:/bin/sh\n")
    (image / ATTRIBUTES_FILE).write_text("600 9:9 private\n")
    script = "other=$(su app -c 'sleep 1000 > /dev/null & echo $!')\n"
    script += "".join(f"if ({use}) > /dev/null 2>&1; then echo {name}; fi\n" for name, use in uses.items())
    options = "writable-root: true\nset-id: true\ndrop-capabilities: [DAC_OVERRIDE]\nulimits: {nice: 0}"
    assert run(machine, script, options) == []
    change_sandbox(machine, {"capabilities": list(uses)})
    assert run(machine, script, options) == [name for name in uses if explain_no_effect(name) is None]
