"""Real init programs as PID 1 of a container: s6, set up as s6-overlay does it, and tini."""

import json
import re
import shutil
import subprocess

import pytest

from tests.lithos.instance.test_own_ids import WEB
from tests.waiting import wait_until

pytestmark = pytest.mark.system

EXECLINE = "/usr/lib/execline/bin"
OPTIONS = "pid-1: true\nkill-if-unhandled: true\nkill-timeout: 1000\nwritable-root: true\n"
OPTIONS += f"environ: {{PATH: '/bin:/usr/bin:{EXECLINE}'}}\n"
S6_PROGRAMS = ("svscan", "svscanctl", "supervise", "svc", "svwait", "ftrigrd", "svlisten", "applyuidgid", "log")
S6_FILES = {
    "init": """#!/bin/sh -e
test $$ = 1 || { echo 'can only run as pid 1'; exit 100; }
mkdir -p /run /var/log/app && chown 65534:65534 /var/log/app && cp -a /etc/services /run/service
exec s6-svscan /run/service
""",
    "etc/services/app/run": f"""#!{EXECLINE}/execlineb -P
fdmove -c 2 1 s6-applyuidgid -u 911 -g 911 -G 100 /bin/app
""",
    "etc/services/app/finish": "#!/bin/sh\necho finished with $1\n",
    "etc/services/app/log/run": "#!/bin/sh\nexec s6-applyuidgid -u 65534 -g 65534 -G '' s6-log 1 /var/log/app\n",
    "etc/services/.s6-svscan/SIGTERM": """#!/bin/sh
s6-svc -wD -d /run/service/app
exec s6-svscanctl -t /run/service
""",
    "etc/services/.s6-svscan/finish": "#!/bin/sh\nkill -9 -1 2> /dev/null\necho halted as $$\nexit 3\n",
    "bin/app": """#!/bin/sh
test -e /dev/shm/crashed || { touch /dev/shm/crashed; exit 9; }
trap 'exit 4' TERM
orphan=$(sleep 0.1 > /dev/null & echo $!)
while test -e /proc/$orphan; do sleep 0.1; done
echo serving as $(id -u) $(id -G)
sleep 1000 > /dev/null 2>&1 & wait
""",
}


@pytest.fixture
def image(machine):
    machine.default_sandbox()
    return machine.image("shop/first")


def install(image, programs):
    """Copy programs of this machine into the image, with their libraries."""
    libraries = re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout)
    for path in {*programs, *libraries}:
        (target := image / path[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)


def start(machine, image, program, *arguments):
    (image / "config/web.yaml").write_text(f"executable: {program}\narguments: {json.dumps(arguments)}\n{OPTIONS}")
    machine.processes(WEB)
    machine.start()


def test_s6_supervises_reaps_and_shuts_down_in_order(machine, image):
    install(image, [*(f"/usr/bin/s6-{name}" for name in S6_PROGRAMS), f"{EXECLINE}/execlineb", f"{EXECLINE}/fdmove"])
    for name, text in S6_FILES.items():
        (file := image / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)
    start(machine, image, "/init")
    wait_until(lambda: machine.said("serving as 911 911 100"), machine.describe)
    assert machine.stop() == 0
    events = re.findall(r"finished with \d+|halted as \d+|exited with code \d+", machine.output())
    assert events == ["finished with 9", "finished with 4", "halted as 1", "exited with code 3"], machine.output()


def test_tini_reaps_and_forwards_the_stop_signal_to_a_group(machine, image):
    install(image, ["/usr/bin/tini"])
    script = """
    orphan=$(sleep 0.1 > /dev/null & echo $!)
    while test -e /proc/$orphan; do sleep 0.1; done
    trap 'wait; exit 6' TERM
    sh -c 'trap "echo child stopped; exit" TERM; echo reaped; sleep 1000 & wait' & wait
    """
    start(machine, image, "/usr/bin/tini", "-g", "--", "sh", "-c", script)
    wait_until(lambda: machine.said("reaped"), machine.describe)
    assert machine.stop() == 0
    assert machine.said("child stopped") == 1 and "exited with code 6" in machine.output()
    assert "WARN" not in machine.output()
