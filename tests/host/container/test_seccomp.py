"""Seccomp: the default profile, custom profiles and the terminal filter, in real containers."""

from __future__ import annotations

import ctypes
import json
import platform
import termios
from pathlib import Path

import pytest

from manor.host.container import seccomp, seccomp_allowlist
from manor.host.container.plan import capability_mask
from manor.host.container.seccomp import filter_file, read_profile, resolve_profile
from manor.host.kernel import namespaces
from tests.host.container.container_starts import Containers

pytestmark = pytest.mark.system

NEWEST_KNOWN = 450  # set_mempolicy_home_node: the newest call of libseccomp 2.5.4

ATTEMPT = """
import ctypes, errno, json, sys
libc = ctypes.CDLL(None, use_errno=True)
libc.syscall.restype = ctypes.c_long
def attempt(number, *arguments):
    result = libc.syscall(ctypes.c_long(number), *[ctypes.c_long(a) for a in arguments])
    return "done" if result >= 0 else errno.errorcode[ctypes.get_errno()]
print(json.dumps({name: attempt(*call) for name, call in json.loads(sys.argv[1]).items()}))
"""

ORDINARY = """
import asyncio, concurrent.futures, mmap, multiprocessing, os, pathlib, select, shutil, signal, socket, sqlite3
import subprocess, tempfile, threading, time
place = pathlib.Path(tempfile.mkdtemp(dir="/tmp"))
(place / "a").write_text("x"); os.rename(place / "a", place / "b"); os.link(place / "b", place / "c")
os.symlink("b", place / "d"); os.mkfifo(place / "e"); os.chmod(place / "b", 0o600); os.chown(place / "b", 1000, 1000)
os.truncate(place / "b", 1 << 20); os.posix_fallocate(os.open(place / "b", os.O_RDWR), 0, 4096)
os.sendfile(os.open(place / "c", os.O_RDWR), os.open("/usr/bin/env", os.O_RDONLY), 0, 100)
assert subprocess.run(["/bin/sh", "-c", "echo $(id -u) | grep -q 1000"]).returncode == 0
assert concurrent.futures.ThreadPoolExecutor(4).submit(os.getpid).result() == os.getpid()
with multiprocessing.get_context("fork").Pool(2) as pool:
    assert pool.map(abs, [-1, -2]) == [1, 2]
async def talk():
    async def answer(reader, writer):
        writer.write(await reader.readline()); await writer.drain(); writer.close()
    by_address, by_path = asyncio.start_server(answer, "127.0.0.1", 0), asyncio.start_unix_server(answer, "/tmp/s")
    for server in (await by_address, await by_path):
        where = server.sockets[0].getsockname()
        opened = asyncio.open_unix_connection(where) if isinstance(where, str) else asyncio.open_connection(*where)
        reader, writer = await opened
        writer.write(b"hello\\n")
        assert await reader.readline() == b"hello\\n"
        writer.close(); server.close()
    assert (await (await asyncio.create_subprocess_exec("/bin/true")).wait()) == 0
asyncio.run(talk())
base = sqlite3.connect(place / "base"); base.execute("pragma journal_mode=wal")
base.execute("create table t(x)"); base.commit()
memory = mmap.mmap(-1, 1 << 20); memory.madvise(mmap.MADV_DONTNEED); memory.close()
signal.setitimer(signal.ITIMER_REAL, 60); os.sched_setaffinity(0, os.sched_getaffinity(0)); os.nice(1)
os.pidfd_open(os.getpid()); os.memfd_create("x"); os.getrandom(8); os.eventfd(0); os.sync(); os.setpgid(0, 0)
print("all done")
"""

# What is tried -> number of the call and arguments. Source: asm/unistd_64.h
DENIED_CALLS = {
    "mount": [165, 0, 0, 0, 0, 0],
    "umount2": [166, 0, 0],
    "pivot_root": [155, 0, 0],
    "unshare": [272, 0],
    "setns": [308, 0, 0],
    "clone with a namespace": [56, namespaces.NEWUSER | 17, 0, 0, 0, 0],
    "kexec_load": [246, 0, 0, 0, 0],
    "init_module": [175, 0, 0, 0],
    "delete_module": [176, 0, 0],
    "bpf": [321, 0, 0, 0],
    "perf_event_open": [298, 0, 0, 0, 0, 0],
    "reboot": [169, 0, 0, 0, 0],
    "swapon": [167, 0, 0],
    "acct": [163, 0],
    "settimeofday": [164, 0, 0],
    "clock_settime": [227, 0, 0],
    "add_key": [248, 0, 0, 0, 0, 0],
    "keyctl": [250, 0],
    "userfaultfd": [323, 0],
    "open_by_handle_at": [304, 0, 0, 0],
    "iopl": [172, 0],
    "ioperm": [173, 0, 0, 0],
    "personality without address randomisation": [135, 0x40000],
    "socket to the hypervisor": [41, 40, 1, 0],
    "open_tree": [428, 0, 0, 0],
    "io_uring_setup": [425, 0, 0],
}
UNKNOWN_CALLS = {"clone3": [435, 0, 0], "statmount": [457, 0, 0, 0, 0], "from the future": [600, 0]}
ALLOWED_CALLS = {
    "what the personality is": [135, 0xFFFFFFFF],
    "the usual personality": [135, 0],
    "socket": [41, 2, 1, 0],
    "getpid": [39],
}


def test_denied_calls_fail_as_without_privilege_and_unknown_ones_as_on_an_old_kernel(
    containers: Containers, tmp_path: Path
) -> None:
    assert platform.machine() == "x86_64", "the numbers of the calls above are those of x86_64"
    calls = {**DENIED_CALLS, **UNKNOWN_CALLS, **ALLOWED_CALLS}
    code, output = containers.run(
        "/usr/bin/python3", "-c", ATTEMPT, json.dumps(calls),
        filters=[seccomp.filter_file(seccomp_allowlist.DEFAULT_PROFILE, tmp_path)],
        capabilities=capability_mask(("SYS_ADMIN", "SYS_TIME", "SYS_MODULE")),  # so that only the filter can be why
    )  # fmt: skip
    assert code == 0, output
    answers = json.loads(output)
    assert {name: answers[name] for name in DENIED_CALLS} == dict.fromkeys(DENIED_CALLS, "EPERM")
    assert {name: answers[name] for name in UNKNOWN_CALLS} == dict.fromkeys(UNKNOWN_CALLS, "ENOSYS")
    assert {name: answers[name] for name in ALLOWED_CALLS} == dict.fromkeys(ALLOWED_CALLS, "done")


def test_ordinary_programs_do_their_work(containers: Containers, tmp_path: Path) -> None:
    code, output = containers.run(
        "/usr/bin/python3", "-c", ORDINARY,
        user=(1000, 1000),
        mounts=(("tmpfs", None, "/tmp", 0o1777, 1 << 26), ("tmpfs", None, "/dev/shm", 0o1777, 1 << 26)),
        filters=[seccomp.filter_file(seccomp_allowlist.DEFAULT_PROFILE, tmp_path)],
    )  # fmt: skip
    assert (code, output) == (0, "all done\n")


def test_every_call_the_runtimes_library_knows_has_been_decided() -> None:
    """A call that is in no list gets ENOSYS, which must be meant: only clone3, whose flags cannot be seen."""
    known = names_known_to_libseccomp()
    assert len(known) > 300
    undecided = known - seccomp_allowlist.ALLOWED - seccomp_allowlist.DENIED - seccomp_allowlist.CONDITIONAL
    assert undecided == {"clone3"}


def names_known_to_libseccomp() -> set[str]:
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_syscall_resolve_num_arch.restype = ctypes.c_char_p
    native = library.seccomp_arch_native()
    found = {library.seccomp_syscall_resolve_num_arch(native, number) for number in range(NEWEST_KNOWN + 1)}
    return {name.decode() for name in found if name}


@pytest.mark.parametrize("machine", sorted(seccomp_allowlist.ARCHITECTURES))
def test_a_profile_names_its_architectures_and_no_call_twice(machine: str) -> None:
    profile = seccomp_allowlist.profile(machine)
    assert profile["architectures"] == list(seccomp_allowlist.ARCHITECTURES[machine])
    rules = profile["syscalls"]
    assert isinstance(rules, list)
    unconditional = [name for rule in rules if not rule["args"] for name in rule["names"]]
    assert len(unconditional) == len(set(unconditional))
    assert not set(unconditional) & seccomp_allowlist.CONDITIONAL


def test_nobody_types_into_a_shared_terminal(containers: Containers, tmp_path: Path) -> None:
    """Only the lower half of the request counts for the kernel, so the upper one must not help."""
    calls = {
        "types": [16, 0, termios.TIOCSTI, 0],
        "types with more bits": [16, 0, termios.TIOCSTI | 1 << 40, 0],
        "pastes": [16, 0, seccomp.TIOCLINUX, 0],
        "asks for the size": [16, 0, termios.TIOCGWINSZ, 0],
    }
    no_typing = [seccomp.filter_file(seccomp.NO_TYPING, tmp_path)]
    code, output = containers.run("/usr/bin/python3", "-c", ATTEMPT, json.dumps(calls), filters=no_typing)
    assert code == 0, output
    assert list(json.loads(output).values()) == ["EPERM", "EPERM", "EPERM", "ENOTTY"]


@pytest.mark.parametrize("kept", [0, 64], ids=["empty", "in part"])
def test_a_cached_filter_that_a_crash_has_damaged_is_compiled_again(containers, tmp_path, kept):
    cached = Path(filter_file(seccomp.NO_TYPING, tmp_path))
    inode = cached.stat().st_ino
    assert Path(filter_file(seccomp.NO_TYPING, tmp_path)).stat().st_ino == inode
    cached.write_bytes(cached.read_bytes()[:kept])
    assert containers.run("echo", "started", filters=[filter_file(seccomp.NO_TYPING, tmp_path)]) == (0, "started\n")
    assert cached.read_bytes() == seccomp.compiled(seccomp.NO_TYPING)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{", "profile.json:1:1: Input data was truncated; give a JSON profile in OCI form"),
        ("{}", "missing required field `defaultAction`"),
        ('{"defaultAction": "SCMP_ACT_NONSENSE"}', "`SCMP_ACT_NONSENSE` is not an action of a seccomp filter"),
        (
            '{"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_Z80"]}',
            "`SCMP_ARCH_Z80` is not an architecture",
        ),
    ],
)
def test_wrong_profiles(tmp_path: Path, text: str, expected: str) -> None:
    (tmp_path / "profile.json").write_text(text)
    with pytest.raises(seccomp.BadProfile) as refused:
        seccomp.filter_file(seccomp.read_profile(tmp_path / "profile.json"), tmp_path / "filters")
    assert expected in str(refused.value)


@pytest.mark.parametrize(
    ("conditions", "applies"),
    [
        ({"includes": {}, "excludes": {}}, True),
        ({"includes": {"caps": ["CAP_KILL"], "minKernel": "4.8", "arches": ["amd64", "arm64"]}}, True),
        ({"includes": {"caps": ["CAP_KILL", "CAP_SYS_ADMIN"]}}, False),
        ({"includes": {"minKernel": "100.0"}}, False),
        ({"includes": {"arches": ["s390x"]}}, False),
        ({"excludes": {"caps": ["CAP_SYS_ADMIN", "CAP_KILL"]}}, False),
        ({"excludes": {"caps": ["CAP_SYS_ADMIN"], "arches": ["s390x"]}}, True),
    ],
)
def test_dockers_includes_and_excludes_select_rules(containers, tmp_path, conditions, applies):
    rules = [
        {"name": "uname", "action": "SCMP_ACT_ERRNO", **conditions},
        {"names": ["read"], "action": "SCMP_ACT_ALLOW"},
    ]
    (tmp_path / "docker.json").write_text(json.dumps({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": rules}))
    resolved = resolve_profile(read_profile(tmp_path / "docker.json"), ["KILL"])
    _, output = containers.run("uname", filters=(filter_file(resolved, tmp_path),))
    assert ("Operation not permitted" if applies else "Linux") in output
