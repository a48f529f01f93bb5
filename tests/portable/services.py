"""What the internet gives to real nodes: a package mirror, a name server, and a registry that wants a login."""

import base64
import contextlib
import hashlib
import json
import os
import shutil
import socket
import struct
import subprocess
import threading

from manor.deploy.packaging.deb import build_package
from manor.deploy.provision.packages import INGRESS_PACKAGES, download_packages, fetch_dependencies
from manor.host.kernel import namespaces
from manor.image_delivery.build_protocol import PACKAGES
from tests.ports import free_port
from tests.waiting import NODE_ERRORS, wait_until

HOST, USER, PASSWORD = "registry.test", "ann", "pull-7f3c1e9a55d2"
BCRYPT = "$2b$04$tPuVt0fyg.GQZLGKSe9wV.86tECv4pSMzKbAwK15QCPGncaHnVLwW"  # of PASSWORD
AUTH = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
RESOLVER = "127.0.0.53"  # as with systemd-resolved
MIRROR = "/srv/mirror"


def add_mirror(cluster):
    """Give each node an apt repository on its own disk, with all that manor may install."""
    status = cluster.file("node1", "/var/lib/dpkg/status").read_text()
    files = fetch_dependencies(build_package(), status)
    files += download_packages([*INGRESS_PACKAGES, *PACKAGES.values()], status)
    by_name = {file.name: file for file in files}
    index = "".join(map(_index_entry, by_name.values()))
    for node in cluster.names:
        (mirror := cluster.file(node, MIRROR)).mkdir()
        for file in by_name.values():
            shutil.copy(file, mirror)
        (mirror / "Packages").write_text(index)
        cluster.file(node, "/etc/apt/sources.list").write_text(f"deb [trusted=yes] file:{MIRROR} ./\n")


def remove_mirror(cluster, node):
    cluster.file(node, "/etc/apt/sources.list").write_text("")
    shutil.rmtree(cluster.file(node, MIRROR))


def _index_entry(file):
    control = subprocess.run(["dpkg-deb", "--field", file], capture_output=True, text=True, check=True).stdout
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    return f"{control}Filename: ./{file.name}\nSize: {file.stat().st_size}\nSHA256: {digest}\n\n"


@contextlib.contextmanager
def name_server(cluster, node, address):
    """Resolve HOST, and no other name, on a node's loopback interface."""
    namespace = f"/proc/{cluster.record.running[node].pid}/ns/net"
    server = namespaces.in_network_namespace(namespace, lambda: socket.socket(type=socket.SOCK_DGRAM))
    name = b"".join(bytes([len(label)]) + label for label in HOST.encode().split(b".")) + b"\0"
    record = struct.pack("!HHHIH", 0xC00C, 1, 1, 60, 4) + socket.inet_aton(address)
    stopped = threading.Event()

    def serve():
        while not stopped.is_set():
            with contextlib.suppress(TimeoutError):
                query, client = server.recvfrom(512)
                question = query[12 : query.index(0, 12) + 5]
                answers = int(question == name + b"\0\1\0\1")
                header = struct.pack("!5H", 0x8180 if question.startswith(name) else 0x8183, 1, answers, 0, 0)
                server.sendto(query[:2] + header + question + record * answers, client)

    with server:
        server.bind((RESOLVER, 53))
        server.settimeout(0.2)
        cluster.file(node, "/etc/resolv.conf").write_text(f"nameserver {RESOLVER}\n")
        (thread := threading.Thread(target=serve)).start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()


@contextlib.contextmanager
def serve_registry(address, directory, layouts):
    """Serve OCI layouts, by `NAME:TAG`, on a local address. Yields the port."""
    port = free_port()
    directory.mkdir()
    (directory / "htpasswd").write_text(f"{USER}:{BCRYPT}\n")
    config = {
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": str(directory / "data")}},
        "http": {"addr": f"{address}:{port}"},
        "auth": {"htpasswd": {"realm": "test", "path": str(directory / "htpasswd")}},
    }
    (directory / "config.json").write_text(json.dumps(config))
    with contextlib.ExitStack() as stack:
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        process = stack.enter_context(
            subprocess.Popen(["docker-registry", "serve", directory / "config.json"], **quiet)
        )
        stack.callback(process.kill)
        wait_until(
            lambda: socket.create_connection((address, port)), "the registry", within_s=60, tolerate=NODE_ERRORS
        ).close()
        copy = ["skopeo", "copy", "--quiet", "--dest-tls-verify=false", f"--dest-creds={USER}:{PASSWORD}"]
        for name, layout in layouts.items():
            target, direct = f"docker://{address}:{port}/{name}", os.environ | {"NO_PROXY": address}
            subprocess.run([*copy, f"oci:{layout}", target], env=direct, check=True)
        yield port


def registry_files(address, port):
    """The files that let a node's builds pull from HOST."""
    return {
        "/etc/containers/registries.conf.d/test.conf": f'[[registry]]\nlocation = "{HOST}:{port}"\ninsecure = true\n',
        "/etc/manor/builds.yaml": f"allow-networks: [{address}]\ndisk: 1Gi\n",
    }


@contextlib.contextmanager
def private_registry(cluster, directory, layouts):
    """Serve a registry on the cluster's bridge, and let builds reach it. Yields its name and port."""
    address = cluster.record.host_address.partition("/")[0]
    with serve_registry(address, directory, layouts) as port, contextlib.ExitStack() as stack:
        for node in cluster.names:
            stack.enter_context(name_server(cluster, node, address))
            for path, text in registry_files(address, port).items():
                cluster.file(node, path).parent.mkdir(parents=True, exist_ok=True)
                cluster.file(node, path).write_text(text)
        yield f"{HOST}:{port}"
