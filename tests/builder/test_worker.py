"""The real sandbox and worker, without a node: the context's transfer, a build, and what a build can see."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pyrage
import pytest

import manor
from manor.builder.disk import try_lock
from manor.builder.network import ruleset
from manor.compose.yaml_output import Tagged, dump
from manor.delivery import build_protocol as protocol
from manor.delivery.manifest import parse
from manor.demo.wait import wait_until
from manor.deployment.assemble.build_context import BuildContext
from manor.kernel import namespaces, netlink
from manor.vagga.inputs.build_credentials import BuildCredentials
from tests.vagga.oci_images import busybox_layer, write_layout

CONTAINERS = {"app": {"setup": [Tagged("Dockerfile", {"path": "Dockerfile", "context": "."})]}}
LAUNCH = """
import os, sys
from pathlib import Path
from manor.builder import disk, sandbox
from manor.container.launch import create_user_namespace
from manor.kernel import mounts, namespaces
place, *shared = map(Path, sys.argv[1:])
sandbox.SHARED += tuple(str(path)[1:] for path in shared if not path.is_relative_to("/usr"))
namespaces.enter_private_mounts()
network, users = namespaces.new_network_namespace(), create_user_namespace((sandbox.ID_MAP, sandbox.ID_MAP))
(root := place / "root").mkdir(exist_ok=True)
mounts.mount("root", root, "tmpfs", 0, "mode=755")
(root / "disk").mkdir()
while (cache := disk.try_lock(place / "cache.img")) is None:
    pass
disk.mount_cache(cache, 256 << 20, root / "disk", sandbox.FIRST_ID)
namespaces.unshare(namespaces.NEWPID)
if os.fork() == 0:
    sandbox.become_worker(root, network, users)
os.wait()
"""


@contextlib.contextmanager
def worker(place, *also_shared):
    ours, theirs = socket.socketpair()
    shared = {sys.prefix, sys.base_prefix, str(Path(manor.__file__).parents[1]), *also_shared}
    with subprocess.Popen([sys.executable, "-c", LAUNCH, place, *shared], stdin=theirs), ours:
        theirs.close()

        def ask(message):
            ours.sendall(protocol.frame(msgspec.msgpack.encode(message)))
            return msgspec.msgpack.decode(protocol.receive(ours), type=protocol.Reply)

        yield ask


def build(ask, project, containers=CONTAINERS, secrets="", until=None):
    """Return the paths that were sent, the last reply and the output. Stops early at the line `until`."""
    files = BuildContext(project, containers).files
    synced = ask(protocol.Sync(files))
    sent = {path: file.content for path, file in files.items() if file.content in synced.wanted}
    ask(
        protocol.Upload(
            msgspec.msgpack.encode([(name, 0, (project / path).read_bytes()) for path, name in sent.items()])
        )
    )
    recipient = pyrage.x25519.Recipient.from_str(synced.public_key)
    credentials = pyrage.encrypt(msgspec.msgpack.encode(protocol.Credentials(b"{}", secrets)), [recipient])
    reply, lines = ask(protocol.Build(dump({"containers": containers}), ["app"], False, credentials)), []
    while not reply.error and reply.images is None and until not in lines:
        lines += (reply := ask(protocol.Poll())).lines
    return set(sent), reply, "\n".join(lines)


def test_context_follows_dockerignore_and_leaves_out_private_files(tmp_path):
    for name, text in {"Dockerfile": "FROM r.test/a\n", ".dockerignore": "*.log\n", "a.log": "", ".env": ""}.items():
        (tmp_path / name).write_text(text)
    context = BuildContext(tmp_path, CONTAINERS, frozenset({tmp_path / ".env"}))
    assert (set(context.files), context.registries) == ({"Dockerfile", ".dockerignore"}, {"r.test"})


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize("parent", ["/tmp", "/var/tmp"])
def test_the_worker_starts_with_an_installation_in_a_temporary_directory(tmp_path, parent):
    with tempfile.TemporaryDirectory(dir=parent) as installation, worker(tmp_path, installation) as ask:
        assert ask(protocol.Sync({})).public_key.startswith("age1")


@pytest.mark.slow
@pytest.mark.system
def test_new_checkout_sends_nothing_and_gets_the_same_image(tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    write_layout(first / "base", [busybox_layer()])
    steps = "RUN cat /proc/sys/kernel/random/uuid > /random\nRUN --mount=source=Dockerfile,target=/random true\n"
    (first / "Dockerfile").write_text(f"FROM oci:base\n{steps}")
    with worker(tmp_path) as ask:
        sent, built, output = build(ask, first)
        assert built.images and "base/index.json" in sent, (built, output)
        assert b"random" in {entry.path for entry in parse(ask(protocol.Export(built.images[0])).content).entries}
    shutil.copytree(first, second)
    (second / "Dockerfile").chmod(0o600)
    os.utime(second / "Dockerfile", (1, 1))
    with worker(tmp_path) as ask:
        sent, again, _ = build(ask, second)
        assert (sent, again.images) == (set(), built.images)
        (second / "Dockerfile").write_text("FROM oci:base\nRUN busybox head -c 300000000 /dev/urandom > /large\n")
        sent, failed, output = build(ask, second)
        assert sent == {"Dockerfile"} and failed.error
        assert "no space left" in output.lower() or "I/O error" in output, output  # from the step, or from buildah


@pytest.mark.slow
@pytest.mark.system
def test_a_build_that_is_cut_off_leaves_no_secret_on_the_cache(tmp_path):
    project, secret = tmp_path / "project", b"secret-5b1d90c7e2"
    write_layout(project / "base", [busybox_layer()])
    step = "test -s /run/secrets/token && busybox sync -f / && echo mounted && busybox sleep 600"
    (project / "Dockerfile").write_text(f"FROM oci:base\nRUN --mount=type=secret,id=token {step}\n")
    containers = {"app": {"setup": [Tagged("Dockerfile", {"path": "Dockerfile", "secrets": {"token": "token"}})]}}
    with worker(tmp_path) as ask:
        assert "another version" in ask(protocol.Sync({}, protocol.VERSION + 1)).error
        _, reply, output = build(
            ask, project, containers, BuildCredentials(secrets={"token": secret}).encode(), until="mounted"
        )
        assert not reply.error, output
    os.close(wait_until("the cache is unmounted", lambda: try_lock(tmp_path / "cache.img"), within_s=120)[0])
    blocks = (tmp_path / "cache.img").read_bytes()
    assert (step.encode() in blocks, secret in blocks) == (True, False)


@pytest.mark.system
def test_the_filter_adds_only_nesting_to_that_of_containers():
    """Without a filter, the kernel would answer EINVAL or EFAULT to these empty calls."""
    script = """
import ctypes, errno
from manor.builder.syscall_filter import compiled_filter
from manor.kernel import process
libc, numbers = ctypes.CDLL(None, use_errno=True), ctypes.CDLL("libseccomp.so.2").seccomp_syscall_resolve_name
process.set_seccomp_filter(compiled_filter())
for name in b"mount umount2 add_key bpf io_uring_setup perf_event_open clone3".split():
    libc.syscall(numbers(name), *[ctypes.c_long(0)] * 6)
    print(errno.errorcode[ctypes.get_errno()])
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.stdout.split() == ["EFAULT"] * 2 + ["EPERM"] * 4 + ["ENOSYS"], result.stderr


@pytest.mark.system
@pytest.mark.parametrize(
    ("allowed", "reached"),
    [
        ([], {"203.0.113.1"}),
        (["10.9.0.0/16", "169.254.0.0/16"], {"203.0.113.1", "10.9.0.1"}),
        (["10.9.0.2"], {"203.0.113.1", "10.9.0.2"}),
    ],
)
def test_rules_admit_public_and_allowed_addresses(allowed, reached):
    """All addresses belong to a mock server in a network namespace without any link."""
    nodes, addresses = ["10.9.0.2", "203.0.113.2"], ["203.0.113.1", "10.9.0.1", "169.254.77.7"]
    rules = ruleset(nodes, allowed).replace(
        "oif lo accept", "tcp sport 8099 accept\nicmp type destination-unreachable accept"
    )

    def probe():
        netlink.set_up("lo")
        for address in (*nodes, *addresses):
            subprocess.run(["ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
        subprocess.run(["/usr/sbin/nft", "-f", "-"], input=rules.encode(), check=True)
        found = set()
        with socket.create_server(("", 8099)):
            for address in (*nodes, *addresses):
                with contextlib.suppress(OSError), socket.create_connection((address, 8099), 5):
                    found.add(address)
        return found

    namespace = namespaces.new_network_namespace()
    try:
        assert namespaces.in_network_namespace(namespace, probe) == reached
    finally:
        os.close(namespace)
