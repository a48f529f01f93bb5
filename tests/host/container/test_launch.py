"""The launcher and manor-init, with real containers."""

from __future__ import annotations

import contextlib
import fcntl
import os
import resource
import select
import shutil
import signal
import socket
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from manor.host.container import launch as launcher
from manor.host.container.launch import LaunchFailed, LaunchOptions, launch, open_source
from manor.host.container.plan import USUAL_CAPABILITIES, Mount, Plan, capability_mask
from manor.host.kernel import cgroups, process
from tests.host.container.container_starts import USR, Containers
from tests.waiting import wait_until

pytestmark = pytest.mark.system

STATUS = (
    "print(*[l for l in open('/proc/self/status') if l.startswith(('Cap', 'NoNew', 'Seccomp:', 'Groups'))], sep='')"
)


GROUP = f"manor-test-{os.getpid()}-launch"


def test_a_program_finds_what_the_plan_says_and_nothing_else(containers: Containers) -> None:
    reading, writing = os.pipe()
    os.set_inheritable(writing, True)
    program = "import os; print(sorted(map(int, os.listdir('/proc/self/fd'))), os.getcwd(), oct(os.umask(0)), end=' ')"
    program += "; print(sorted(os.environ.items()), os.getpid() == int(os.environ['PID']), os.getppid())"
    plan = containers.plan(
        "/usr/bin/python3", "-c", program,
        environment=("A=b c", "LC_ALL=C.UTF-8"), pid_variables=("PID",), directory="/data", umask=0o27,
    )  # fmt: skip
    assert containers.wait(containers.start(plan, LaunchOptions(passed={7: reading}))) == 0
    os.close(reading)
    os.close(writing)
    said = containers.said.decode()
    assert said.startswith("[0, 1, 2, 3, 7] /data 0o27 [('A', 'b c'), ('LC_ALL', 'C.UTF-8'), ('PID', "), said
    assert said.endswith(" True 1\n")  # 3 is the directory that is listed


def test_statuses_come_out_even_of_programs_that_end_at_once(containers: Containers) -> None:
    assert containers.run("/bin/sh", "-c", "exit 7")[0] == 7
    assert containers.run("/bin/sh", "-c", "kill -SEGV $$")[0] == 128 + signal.SIGSEGV
    wrong: list[int] = []

    def many(number: int) -> None:
        for index in range(25):
            plan = containers.plan("/bin/sh", "-c", f"exit {number + index}")
            started = launcher.launch(plan, (None, None, None), LaunchOptions())
            os.close(started.pidfd)
            if os.waitstatus_to_exitcode(os.waitpid(started.pid, 0)[1]) != number + index:
                wrong.append(number + index)

    threads = [threading.Thread(target=many, args=(number,)) for number in (0, 30, 60, 90)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong


@pytest.mark.parametrize(
    ("argv", "fields", "expected"),
    [
        (("/usr/bin/pyton",), {}, "/usr/bin/pyton: No such file or directory"),
        (("/etc",), {}, "/etc: Permission denied"),
        (("/bin/true",), {"directory": "/nowhere"}, "/nowhere: No such file or directory"),
        (("/bin/true",), {"mounts": (("writable", ("/etc", ""), "/nowhere", 0, 0),)}, "/nowhere: No such file"),
    ],
)
def test_a_failed_start_says_why_and_leaves_nothing(
    containers: Containers, argv: tuple[str, ...], fields: Plan, expected: str
) -> None:
    before = len(os.listdir("/proc/self/fd")), process.children()
    with pytest.raises(LaunchFailed, match=expected):
        containers.start(containers.plan(*argv, **fields))
    assert (len(os.listdir("/proc/self/fd")), process.children()) == before
    assert sorted(os.listdir(containers.root)) == sorted(
        ["bin", "data", "dev", "etc", "lib", "lib64", "proc", "run", "sbin", "sys", "tmp", "usr"]
    )


def test_mounts_are_made_in_order_and_the_image_is_read_only(containers: Containers, tmp_path: Path) -> None:
    (tmp_path / "volume/inner").mkdir(parents=True)
    (tmp_path / "volume/inner/file").write_text("of the volume")
    said = containers.python(
        """if True:
        import os
        print(open('/data/inner/file').read(), open('/tmp/x/note').read(), os.readlink('/tmp/x/link'))
        print(oct(os.stat('/tmp').st_mode), oct(os.stat('/tmp/x').st_mode), os.statvfs('/tmp').f_blocks * 4096)
        open('/data/new', 'w').close()
        for path in ('/new', '/data/inner/new', '/etc/new', '/proc/sys/kernel/core_pattern'):
            try:
                open(path, 'a').close()
                print('wrote', path)
            except OSError as error:
                print(error.strerror)
        """,
        mounts=(
            ("writable", (str(tmp_path), "volume"), "/data", 0, 0),
            ("read-only", (str(tmp_path / "volume"), "inner"), "/data/inner", 0, 0),
            ("tmpfs", None, "/tmp", 0o1777, 1 << 20),
            ("directory", None, "/tmp/x", 0o700, 0),
            ("file", "some text", "/tmp/x/note", 0o644, 0),
            ("link", "note", "/tmp/x/link", 0, 0),
            ("read-only", ("/proc/sys", ""), "/proc/sys", 0, 0),
        ),
    ).splitlines()
    assert said[0] == "of the volume some text note"
    assert said[1] == f"0o41777 0o40700 {1 << 20}"
    assert said[2:] == ["Read-only file system"] * 4
    assert (tmp_path / "volume/new").exists()


def test_a_link_on_the_way_to_a_mount_point_does_not_lead_to_the_host(containers: Containers, tmp_path: Path) -> None:
    (tmp_path / "volume").mkdir()
    (containers.root / "trap").symlink_to("/oldroot/etc")
    (containers.root / "away").symlink_to("/data")
    volume: Mount = ("writable", (str(tmp_path / "volume"), ""), "/trap/manor-test", 0, 0)
    with pytest.raises(LaunchFailed):
        containers.start(containers.plan("/bin/true", mounts=(volume,)))
    assert not Path("/etc/manor-test").exists()
    (tmp_path / "volume/file").touch()
    inside: Mount = ("writable", (str(tmp_path / "volume"), ""), "/away", 0, 0)
    assert containers.run("/bin/ls", "/data", mounts=(inside,)) == (0, "file\n")


def test_no_path_of_a_plan_can_become_an_option_of_bubblewrap(containers: Containers) -> None:
    volume, place = ("tmpfs", None, "/data", 0o755, 4096), "/data/x\0--bind\0/\0/dev/1/host"
    before = process.children()
    for fields in ({"mounts": (volume, ("directory", None, place, 0o755, 0))}, {"environment": ("A=b\0C=d",)}):
        with pytest.raises(OSError, match="zero byte"):
            containers.start(containers.plan("/bin/ls", "/data/host", **fields))
    assert process.children() == before


def test_a_source_is_looked_up_without_links(tmp_path: Path) -> None:
    (tmp_path / "real/inner").mkdir(parents=True)
    (tmp_path / "link").symlink_to("real")
    (tmp_path / "real/out").symlink_to("/etc")
    os.close(open_source((str(tmp_path / "link"), "inner")))
    for beneath in ("out", "out/apt", "../real", "inner/../../real"):
        with pytest.raises(OSError) as refused:
            open_source((str(tmp_path / "link"), beneath))
        assert refused.value.filename == f"{tmp_path}/link/{beneath}"


@pytest.mark.parametrize("uid", [0, 1000])
def test_rights_are_given_up_by_every_user(containers: Containers, uid: int) -> None:
    said = containers.python(STATUS, user=(uid, 5, 6))
    assert said.splitlines()[0].split() == ["Groups:", "5", "6"]
    assert [line.split()[1] for line in said.splitlines() if line.startswith("Cap")] == ["0" * 16] * 5
    assert "NoNewPrivs:\t1" in said
    mask = f"{capability_mask(['CAP_NET_BIND_SERVICE', 'KILL']):016x}"
    said = containers.python(STATUS, user=(uid, 5), capabilities=int(mask, 16))
    assert [line.split()[1] for line in said.splitlines() if line.startswith("Cap")] == [mask] * 5


def test_a_user_namespace_of_its_own_maps_ids(containers: Containers) -> None:
    program = "import os; print(os.getuid(), os.getgid()); os.mkdir('/data/x')"
    place = containers.directory / "volume"
    place.mkdir(mode=0o777)
    place.chmod(0o777)
    said = containers.python(
        program,
        user=(1, 2),
        ids=("0 100000 1000\n", "0 200000 1000\n"),
        mounts=(("writable", (str(place), ""), "/data", 0, 0),),
    )
    assert said == "1 2\n"
    made = (place / "x").stat()
    assert (made.st_uid, made.st_gid) == (100001, 200002)


def test_root_with_the_usual_rights_cannot_change_its_mounts(containers: Containers) -> None:
    script = "mount -o remount,rw / 2>&1; touch /x 2>&1; /sbin/chroot / true && echo fine"
    status, said = containers.run("/bin/sh", "-c", script, user=(0, 0), capabilities=USUAL_CAPABILITIES)
    assert status == 0 and said.endswith("fine\n"), said
    assert not (containers.root / "x").exists()
    assert "Read-only file system" in said


def test_many_starts_at_once_leave_the_hosts_devices_alone(containers: Containers, devices: Path) -> None:
    before = {name: os.stat(f"/dev/{name}") for name in ("null", "zero", "full", "random", "urandom", "tty")}
    script = "chmod 600 /dev/* ; chown 5 /dev/null /dev/zero; echo x > /sys/x; test -c /dev/null"
    failures: list[object] = []

    def many(ids: tuple[str, str] | None) -> None:
        for _ in range(25):
            plan = containers.plan(
                "/bin/sh", "-c", script,
                mounts=(("device", (str(devices), ""), "/dev", 0, 0),), user=(0, 0), ids=ids, system=True,
            )  # fmt: skip
            started = launcher.launch(plan, (None, None, None), LaunchOptions())
            os.close(started.pidfd)
            if os.waitpid(started.pid, 0)[1]:
                failures.append(ids)

    maps = ("0 100000 65536\n", "0 100000 65536\n")
    threads = [threading.Thread(target=many, args=(ids,)) for ids in (None, maps) * 4]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures
    for name, was in before.items():
        now = os.stat(f"/dev/{name}")
        assert (now.st_uid, now.st_gid, now.st_mode) == (was.st_uid, was.st_gid, was.st_mode), name
    assert stat.S_IMODE(os.stat(devices / "null").st_mode) == 0o666


def test_signals_from_outside_reach_the_program_and_those_from_inside_stay(containers: Containers) -> None:
    script = (
        "trap 'echo one' USR1; trap 'exit 5' TERM; kill -USR1 1; kill -TERM 1; echo up; while :; do sleep 0.01; done"
    )
    started = containers.start(containers.plan("/bin/sh", "-c", script))
    wait_until(lambda: containers.output.read_text() == "up\n")
    status = Path(f"/proc/{started.pid}/status")
    wait_until(
        lambda: f"ShdPnd:\t{0:016x}" in status.read_text(), tolerate=FileNotFoundError
    )  # else those from outside would be lost in them
    signal.pidfd_send_signal(started.pidfd, signal.SIGUSR1)
    wait_until(lambda: containers.output.read_text() == "up\none\n")
    signal.pidfd_send_signal(started.pidfd, signal.SIGTERM)
    assert containers.wait(started) == 5


def test_a_signal_from_inside_does_not_swallow_one_from_outside(containers: Containers) -> None:
    """Of two equal signals that wait for process 1 the kernel keeps the first one only."""
    program = """if True:
        import os, signal
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        signal.signal(signal.SIGTERM, lambda *_: os._exit(5))
        print("up", flush=True)
        signal.sigwait([signal.SIGUSR1])
        for number in (15, 64 - 15):
            os.kill(1, number)
        print("told", flush=True)
        signal.pause()
    """
    started = containers.start(containers.plan("/usr/bin/python3", "-c", program))
    wait_until(lambda: containers.output.read_text() == "up\n")
    (main,) = process.children(started.pid)
    signal.pidfd_send_signal(started.pidfd, signal.SIGSTOP)  # so that all it is sent has to wait
    os.kill(main, signal.SIGUSR1)
    wait_until(lambda: containers.output.read_text() == "up\ntold\n")
    launcher.send_signal(started.pidfd, signal.SIGTERM)
    signal.pidfd_send_signal(started.pidfd, signal.SIGCONT)
    assert containers.wait(started) == 5


def test_the_program_has_its_name_before_it_runs(containers: Containers) -> None:
    """A supervisor looks for it at once, and takes a child of init that is called manor-init for a probe."""
    tool = containers.root / "data/tool"
    shutil.copy("/usr/bin/sleep", tool)
    ignored = signal.signal(signal.SIGIO, signal.SIG_IGN)  # the kernel tells the holder of a lease by it
    with open(tool) as lease, ThreadPoolExecutor() as starting:
        fcntl.fcntl(lease, fcntl.F_SETLEASE, fcntl.F_WRLCK)  # nobody can open it, so nobody can execute it
        started = starting.submit(containers.start, containers.plan("/data/tool", "1000"))
        try:
            wait_until(lambda: "tool" in names_below(os.getpid()))
        finally:
            fcntl.fcntl(lease, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            signal.signal(signal.SIGIO, ignored)
        assert started.result().pid


def names_below(pid: int) -> list[str]:
    found = []
    for one in process.descendants(pid):
        with contextlib.suppress(OSError):
            found.append(Path(f"/proc/{one}/comm").read_text().strip())
    return found


def test_orphans_are_reaped_and_the_end_takes_all_along(containers: Containers) -> None:
    script = "(sleep 0 &); (sleep 0.1 &); while ps -eo comm | grep -q sleep; do :; done; echo reaped; (sleep 1000 &)"
    assert containers.run("/bin/sh", "-c", script)[1] == "reaped\n"
    began = time.monotonic()
    assert containers.run("/bin/sh", "-c", "(sleep 0.2; echo late) & exit 3", wait_all=True) == (3, "late\n")
    assert time.monotonic() - began >= 0.2


def test_a_container_ends_with_its_line(containers: Containers) -> None:
    reading, writing = os.pipe()
    started = containers.start(containers.plan("/usr/bin/sleep", "1000"), LaunchOptions(line=reading))
    os.close(reading)
    assert not select.select([started.pidfd], [], [], 0.05)[0]
    os.close(writing)
    assert select.select([started.pidfd], [], [], 120)[0]


def test_init_starts_the_program_again_and_keeps_its_state(containers: Containers, tmp_path: Path) -> None:
    life = os.open(tmp_path / "life", os.O_RDWR | os.O_CREAT)
    plan = containers.plan("/bin/sh", "-c", "echo up; exec sleep 1000", restart_s=0.05)
    started = containers.start(plan, LaunchOptions(life=life))
    os.close(life)
    for count in (1, 2, 3):
        wait_until(lambda count=count: containers.output.read_text() == "up\n" * count)
        wait_until(lambda: process.children(started.pid))
        os.kill(process.children(started.pid)[0], signal.SIGKILL)
        wait_until(
            lambda count=count: (tmp_path / "life").read_text().split()[:2] == [str(count + 1), str(count)],
            tolerate=FileNotFoundError,
        )
    signal.pidfd_send_signal(started.pidfd, signal.SIGTERM)
    assert containers.wait(started) == 128 + signal.SIGTERM
    assert (tmp_path / "life").read_text().split()[:3] == ["4", "4", "signal:15"]


def test_whatever_the_stop_signal_is_the_program_is_not_started_again(containers: Containers) -> None:
    script = "trap 'exit 5' WINCH; echo up; while :; do sleep 0.05; done"
    started = containers.start(containers.plan("/bin/sh", "-c", script, restart_s=0.0))
    wait_until(lambda: containers.output.read_text() == "up\n")
    launcher.send_signal(started.pidfd, signal.SIGWINCH)
    assert select.select([started.pidfd], [], [], 60)[0]
    assert containers.wait(started) == 5


def test_programs_run_beside_the_main_process(containers: Containers, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as control:
        control.bind(str(tmp_path / "control"))
        control.listen()
        plan = containers.plan("/usr/bin/sleep", "1000", user=(7, 8))
        started = containers.start(plan, LaunchOptions(control=control.fileno()))

    def ask(*words: str, variables: tuple[str, ...] = ()) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        connection.connect(str(tmp_path / "control"))
        request = (str(len(words)), *words, *variables, "PATH=/usr/bin", "X=y")
        reading, writing = os.pipe()
        socket.send_fds(connection, [b"".join(word.encode() + b"\0" for word in request)], [reading, writing, writing])
        os.close(writing)
        said.append(reading)
        return connection

    said: list[int] = []
    with ask("/bin/sh", "-c", "id -u; echo $X; exit 3") as connection:
        assert connection.recv(32) == b"3"
    assert os.read(said[0], 100) == b"7\ny\n"
    with ask("/bin/sh", "-c", "kill -KILL $$") as connection:
        assert connection.recv(32) == b"137"
    with ask("/usr/bin/env", variables=("TERM=vt52", "PATH=/new", "MANOR_MAIN_ENVIRON=1")) as connection:
        assert connection.recv(32) == b"0"
    given = [line for line in os.read(said[-1], 4096).split() if line.startswith((b"TERM=", b"PATH=", b"X="))]
    assert sorted(given) == [b"PATH=/new", b"TERM=vt52"], "whether or not the main process has them"
    connection = ask("/bin/sh", "-c", "sleep 1000 & sleep 1000")
    wait_until(lambda: len(list(process.descendants(started.pid))) == 5)
    connection.close()  # who hangs up kills it, and what it has started
    wait_until(lambda: len(list(process.descendants(started.pid))) == 1)
    for fd in said:
        os.close(fd)


def test_a_program_for_which_no_task_is_left_has_no_status(containers: Containers, tmp_path: Path) -> None:
    """Three are init, the main process, and the one that was to start it."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as control:
        control.bind(str(tmp_path / "control"))
        control.listen()
        limits = ((resource.RLIMIT_NPROC, 3, 3),)
        plan = containers.plan("/usr/bin/sleep", "1000", user=(61_007, 8), limits=limits)
        containers.start(plan, LaunchOptions(control=control.fileno()))
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(str(tmp_path / "control"))
        connection.send(b"1\0/usr/bin/true\0")
        assert connection.recv(32) == b""


def test_nobody_inside_can_look_into_init(containers: Containers) -> None:
    said = containers.python(
        """if True:
        import os
        for name in ('environ', 'mem', 'root', 'exe', 'fd/0'):
            try:
                print('opened', os.open(f'/proc/1/{name}', os.O_RDONLY))
            except OSError as error:
                print(error.strerror)
        """
    )
    assert said.splitlines() == ["Permission denied"] * 5


def test_a_new_network_has_its_loopback_only(containers: Containers) -> None:
    said = containers.python("import os; print(os.listdir('/proc/sys/net/ipv4/conf'))", namespaces=("network",))
    assert "'lo'" in said and "eth0" not in said


def test_a_container_can_have_ids_and_an_overlay_of_its_own(containers: Containers, tmp_path: Path) -> None:
    """And its caller stays the parent of who ends with its status, without being a subreaper."""
    place, upper = tmp_path / "place", tmp_path / "more"
    (upper / "added").mkdir(parents=True)
    place.mkdir()
    program = "import os; print(os.getuid(), open('/proc/self/uid_map').read().split(), os.path.isdir('/added'))"
    program += "; print(open('/proc/self/status').read().partition('SigIgn:')[2].split()[0])"
    plan = containers.plan("python3", "-c", program)  # searched in its PATH
    plan["overlays"] = ((str(place), "userxattr,lowerdir={0}:{1}", ((str(upper), ""), (str(containers.root), ""))),)
    plan["mounts"] = (("device", (str(place), ""), "/", 0, 0), USR)
    around = LaunchOptions(ids=("0 0 1000\n", "0 0 1000\n"), ignored=(signal.SIGHUP,), adopts=False)
    assert containers.wait(containers.start(plan, around)) == 0
    first, ignored = containers.said.decode().splitlines()
    assert first == "0 ['0', '0', '1000'] True" and int(ignored, 16) & 1
    assert not os.listdir(place), "nothing of it is seen outside"
    (tmp_path / "link").symlink_to(upper)
    plan["overlays"] = (
        (str(place), "userxattr,lowerdir={0}:{1}", ((str(tmp_path), "link"), (str(containers.root), ""))),
    )
    with pytest.raises(LaunchFailed, match="symbolic links"):
        containers.start(plan, around)


def test_without_leave_the_program_is_not_started(containers: Containers, tmp_path: Path) -> None:
    plan = containers.plan("/usr/bin/touch", "/data/x", mounts=(("writable", (str(tmp_path), ""), "/data", 0, 0),))
    with pytest.raises(LaunchFailed):
        containers.start(plan, LaunchOptions(allowed=lambda: False))
    assert not (tmp_path / "x").exists()
    assert containers.wait(containers.start(plan, LaunchOptions(allowed=lambda: True))) == 0
    assert (tmp_path / "x").exists()


def test_the_hosts_settings_cannot_be_changed_by_root_inside(containers: Containers) -> None:
    program = "import os; print(os.access('/proc/sys/kernel/core_pattern', os.W_OK))"
    for ids in (None, ("0 0 4294967295\n",) * 2):
        plan = containers.plan("/usr/bin/python3", "-c", program, capabilities=USUAL_CAPABILITIES)
        assert containers.wait(containers.start(plan, LaunchOptions(ids=ids))) == 0
        assert containers.said == b"False\n"


def test_the_hosts_devices_serve_root_inside_and_stay_as_they_are(containers: Containers) -> None:
    """What is tried here changes nothing where it succeeds: `chmod 600 /dev/null` would be one of the host."""
    names = "full null random tty urandom zero"
    script = f"cd /dev; for d in {names}; do chmod 666 $d && echo changed $d; done; echo x > null && head -c 1 zero"
    for ids in (None, ("0 0 65536\n",) * 2):
        plan = containers.plan("/bin/sh", "-c", script, capabilities=USUAL_CAPABILITIES)
        assert containers.wait(containers.start(plan, LaunchOptions(ids=ids))) == 0
        assert b"changed" not in containers.said and containers.said.endswith(b"\0"), containers.said


def test_a_killed_bubblewrap_leaves_nobody_who_waits_for_it(containers: Containers) -> None:
    """Its inner half would wait for ever, and knows nothing of the line that init looks at."""
    reading, writing = os.pipe()
    others = process.children()
    for round_ in range(20):
        killer = threading.Thread(target=_kill_bubblewrap, args=(round_ / 4000, others))
        killer.start()
        try:
            started = containers.start(containers.plan("/bin/sleep", "1000"), LaunchOptions(line=reading, adopts=False))
        except LaunchFailed:
            killer.join()
        else:
            killer.join()
            os.kill(started.pid, signal.SIGKILL)
            launcher.end_holders(reading)
            containers.wait(started)
    name = os.readlink(f"/proc/self/fd/{reading}")
    wait_until(lambda: holders_of(name) == [os.getpid()])
    os.close(reading)
    os.close(writing)


def test_the_pid_of_who_is_born_in_a_group_is_told_before_he_runs() -> None:
    """bubblewrap writes into the same file: the two numbers would run into each other."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with contextlib.suppress(BlockingIOError):
        while os.write(writing, b" " * 4096):
            pass  # so that nothing can be told
    os.set_blocking(writing, True)
    with group_of_v2(GROUP) as born_in:
        words = [
            launcher.INIT,
            "--before",
            "--born-in",
            str(born_in),
            "--pid",
            str(writing),
            "--",
            "/usr/bin/sleep",
            "1000",
        ]
        with subprocess.Popen(words, pass_fds=(born_in, writing)):
            wait_until(lambda: cgroups.processes(f"/{GROUP}"))
            (born,) = cgroups.processes(f"/{GROUP}")
            name, call = Path(f"/proc/{born}/comm"), Path(f"/proc/{born}/syscall")
            wait_until(
                lambda: name.read_text() == "sleep\n" or call.read_text().startswith("0 "), tolerate=FileNotFoundError
            )
            too_early = name.read_text() == "sleep\n"
            os.read(reading, 1 << 20)
            assert not too_early
            wait_until(lambda: name.read_text() == "sleep\n", tolerate=FileNotFoundError)
        assert os.read(reading, 100) == f"{born}\n".encode()
        os.kill(born, signal.SIGKILL)
        os.waitpid(born, 0)
    os.close(reading)
    os.close(writing)


@contextlib.contextmanager
def group_of_v2(name: str) -> Iterator[int]:
    unified = cgroups.Layout(tuple(h for h in cgroups.layout().mounted if h.is_v2))
    (group,) = cgroups.make(f"/{name}", at=unified)
    fd = os.open(group, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield fd
    finally:
        os.close(fd)
        cgroups.kill_all(f"/{name}")
        cgroups.remove(f"/{name}")


def test_a_bubblewrap_that_was_born_in_its_group_is_watched_too(
    containers: Containers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else its start would take as long as the launcher has patience."""
    killed = tmp_path / "bwrap"
    killed.write_text("#!/bin/sh\nsleep 1000 &\nkill -KILL $$\n")  # the inner half stays, and holds the report
    killed.chmod(0o755)
    monkeypatch.setattr(launcher, "BWRAP", str(killed))
    with group_of_v2(GROUP) as born_in, pytest.raises(LaunchFailed, match=r"^it was killed while it started$"):
        containers.start(containers.plan("/bin/true"), LaunchOptions(born_in=born_in))


def _kill_bubblewrap(after_s: float, others: Collection[int]) -> None:
    time.sleep(after_s)
    for pid in process.children():
        with contextlib.suppress(OSError):
            if pid not in others:
                os.kill(pid, signal.SIGKILL)


def holders_of(pipe: str) -> list[int]:
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if any(os.readlink(f"/proc/{pid}/fd/{fd}") == pipe for fd in os.listdir(f"/proc/{pid}/fd")):
                found.append(int(pid))
    return found


def test_the_launcher_imports_next_to_nothing() -> None:
    as_vagga = f"import sys; sys.path[:0] = {sys.path!r}"
    program = f"{as_vagga}; import manor.host.container.launch; print(*sys.modules)"
    shown = subprocess.run([sys.executable, "-S", "-c", program], capture_output=True, text=True, check=True)
    loaded = shown.stdout.split()
    assert "manor.host.container.launch" in loaded
    assert {"ctypes", "enum", "json", "signal", "typing", "subprocess"}.isdisjoint(loaded)


def test_a_failure_between_fork_and_exec_is_reported(containers: Containers) -> None:
    invalid = containers.directory / "invalid.bpf"
    invalid.write_bytes(b"\xff" * 8)
    with pytest.raises(LaunchFailed, match="filter: Invalid argument"):
        containers.start(containers.plan("true", filters=(str(invalid),)))


def test_a_cancelled_start_says_so(containers: Containers) -> None:
    with pytest.raises(LaunchFailed, match="cancelled the start"):
        containers.start(containers.plan("true"), LaunchOptions(allowed=lambda: False))


@pytest.mark.slow
def test_concurrent_starts_in_user_namespaces_lose_no_status_or_output(containers: Containers) -> None:
    def run(number: int) -> tuple[int, bytes]:
        plan = containers.plan("sh", "-c", f"echo {number}; exit {number % 100}", user=(5, 5))
        around = LaunchOptions(ids=("0 0 65536\n",) * 2, allowed=lambda: True, adopts=number % 2 == 0)
        with open(os.memfd_create("output"), "rb") as output:
            started = launch(plan, (None, output.fileno(), output.fileno()), around)
            os.close(started.pidfd)
            return os.waitstatus_to_exitcode(os.waitpid(started.pid, 0)[1]), os.pread(output.fileno(), 1000, 0)

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(run, range(1000))) == [(number % 100, b"%d\n" % number) for number in range(1000)]


def test_a_start_that_is_killed_while_its_ids_are_mapped_says_so(containers: Containers, monkeypatch) -> None:
    def kill(pid, _ids):
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    monkeypatch.setattr(launcher, "write_maps", kill)
    with pytest.raises(LaunchFailed, match="it was killed while it started"):
        containers.start(containers.plan("/bin/true"), LaunchOptions(ids=("0 0 1000\n", "0 0 1000\n")))
