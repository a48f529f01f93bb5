"""A rented server's smallest size, with what Ubuntu 26.04 does differently, made of Debian 13's packages."""

import contextlib
import subprocess

from manor.deploy.provision.packages import INGRESS_PACKAGES
from manor.image_delivery import build_protocol
from tests.deploy.packaging import rust_tools
from tests.docs.test_getting_started import Computer, write_images
from tests.machines.image import Variant
from tests.machines.node import Node
from tests.portable import services
from tests.portable.client import install_as_wheel
from tests.ports import free_port

# Installed beforehand, because apt is slow under emulation.
_ON_DEMAND = ("restic", *INGRESS_PACKAGES, *build_protocol.PACKAGES.values())
_RESTRICT_BWRAP = "cp /usr/share/apparmor/extra-profiles/bwrap-userns-restrict /etc/apparmor.d/"
LIKE_UBUNTU = Variant(
    name="like-ubuntu",
    packages=("apparmor", "apparmor-profiles", "openssh-server", *rust_tools.PACKAGES, *_ON_DEMAND),
    before=f"{_RESTRICT_BWRAP}; dpkg --purge apparmor-profiles; {rust_tools.MAKE_DEFAULT}",
    after="systemctl disable lithos; systemctl mask nginx",
    disk="19G",
)
_NETWORK = "192.168.76"
_REGISTRY_ADDRESS = f"{_NETWORK}.10"
_REGISTRY_PORT = 5000
REGISTRY = f"{services.HOST}:{_REGISTRY_PORT}"


class SmallServer(Node):
    """Reaches only the test's registry. Its ports 22 and 8000 are forwarded from the host's loopback interface."""

    memory_mb = 1024
    names = ("node1",)

    def __init__(self, image, directory, registry_port):
        super().__init__(image, directory)
        self.directory = directory
        self.ports = {22: free_port(), 8000: free_port()}
        options = [
            f"user,model=virtio-net-pci,restrict=on,ipv6=off,net={_NETWORK}.0/24",
            *(f"hostfwd=tcp:127.0.0.1:{outer}-:{inner}" for inner, outer in self.ports.items()),
            f"guestfwd=tcp:{_REGISTRY_ADDRESS}:{_REGISTRY_PORT}-cmd:busybox nc 127.0.0.1 {registry_port}",
        ]
        self.devices = ("-nic", ",".join(options))

    def address(self, _name):
        return "127.0.0.1"

    def provision(self):
        """Do what cloud-init does on a rented server."""
        key = self.directory / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        (self.directory / "ssh_config").write_text(
            f"Host *\nPort {self.ports[22]}\nIdentityFile {key}\nLogLevel ERROR\n"
            f"StrictHostKeyChecking accept-new\nUserKnownHostsFile {self.directory}/known_hosts\n"
        )
        self.write("/home/ubuntu/.ssh/authorized_keys", key.with_suffix(".pub").read_text())
        self.write("/etc/hosts", f"127.0.0.1 localhost node1\n{_REGISTRY_ADDRESS} {services.HOST}\n")
        self.write("/etc/resolv.conf", f"nameserver {_NETWORK}.3\n")
        for path, text in services.registry_files(_REGISTRY_ADDRESS, _REGISTRY_PORT).items():
            self.write(path, text)
        self.run("systemctl is-system-running --wait || { systemctl --failed; false; }")
        self.run(f"""
            sed -i /^disk:/d /etc/manor/builds.yaml
            hostname node1
            device=$(ls /sys/class/net | grep ^e)
            ip address add {_NETWORK}.15/24 dev $device
            ip link set $device up
            ip route add default via {_NETWORK}.2
        """)
        self.load_modules()
        self._scan_less_often()

    def _scan_less_often(self):
        """At its default interval, cantal takes half of an emulated CPU."""
        self.run(
            "sed -i '/^ExecStart=/s/$/ --interval 6000/' /lib/systemd/system/cantal.service; systemctl daemon-reload"
        )


@contextlib.contextmanager
def server_and_laptop(image, directory):
    """Yield the booted server, and a computer that cannot build."""
    install_as_wheel(directory / "site")
    with (
        services.serve_registry("127.0.0.1", directory / "registry", write_images(directory)) as port,
        SmallServer(image, directory / "server", port) as server,
    ):
        server.provision()
        laptop = Computer(server, directory / "laptop", server.directory / "key")
        laptop.timeout_s = 1800
        laptop.log_in(REGISTRY)
        curlrc = laptop.home / ".curlrc"
        curlrc.write_text(curlrc.read_text().replace("::127.0.0.1:", f"::127.0.0.1:{server.ports[8000]}"))
        yield server, laptop
