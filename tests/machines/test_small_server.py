"""The tutorial, and every other way to start a container, on a small server that behaves like Ubuntu 26.04."""

import pytest

from tests.docs.pages import DOCS, write_files
from tests.machines.conftest import RELEASES, locked_image
from tests.machines.small_server import LIKE_UBUNTU, REGISTRY, server_and_laptop

PROFILES = "/etc/apparmor.d/usr.lib.manor"
LABEL = "cat /proc/self/attr/current"
OURS = "manor-containers (enforce)"
TOOL = """
services:
  tool: { profiles: [tools], build: tool, user: "9" }
"""


def check_restriction(server):
    """Without manor's profiles no container starts. With them, other users of bubblewrap stay restricted."""
    server.run(f"apparmor_parser --remove {PROFILES}; systemctl start lithos")
    server.wait_for("dmesg | grep 'DENIED.*unpriv_bwrap.*manor-init'; grep -r 'not permitted' /var/log/lithos")
    server.run(f"systemctl stop lithos; apparmor_parser --replace {PROFILES}; systemctl start lithos")
    assert server.run(f"cat /proc/{server.idle_pid()}/attr/current") == OURS
    output = server.run(f"! bwrap --cap-add ALL --dev-bind / / sh -c '{LABEL}; chroot / true'")
    assert "unpriv_bwrap" in output and "not permitted" in output
    server.run("systemctl stop lithos; rm /etc/lithos/*/app.yaml; dmesg --clear")


def follow_tutorial(laptop, package):
    tutorial = (DOCS / "getting-started.md").read_text().partition("## 6.")[0]
    tutorial = tutorial.replace("root@", "ubuntu@").replace("$ manor setup", f"$ manor setup --package {package}")
    for name in ("redis:7.4.2", "busybox:1.37"):
        tutorial = tutorial.replace(name, f"{REGISTRY}/{name}")
    write_files(tutorial, laptop.project)
    outputs = laptop.follow(tutorial)
    visits = [output.strip() for output in outputs if ", visitor" in output]
    assert visits == ["Hello, visitor 1", "Welcome, visitor 2", "Hello, visitor 3"]
    assert any("building on node1" in output for output in outputs)


def check_other_containers(laptop):
    assert OURS in laptop.run(f"manor exec -T redis {LABEL}")
    assert OURS in laptop.run(f"manor run -T web {LABEL}")
    for command in ("enable /srv/backups", "now", "drill"):
        laptop.run(f"manor backup {command}")


def check_doctor(laptop):
    """On a node, `manor` has an AppArmor profile of its own, which the self-test inherits."""
    assert "a container passed" in laptop.run("ssh ubuntu@node1.example.com sudo manor doctor")


def check_large_build_of_a_set_id_image(server, laptop):
    """A step needs more than half of the memory. Its result starts without bubblewrap."""
    (laptop.project / "tool.yaml").write_text(TOOL)
    (laptop.project / "tool").mkdir()
    (laptop.project / "tool/Dockerfile").write_text(
        f"FROM {REGISTRY}/busybox:1.37\n"
        "RUN dd if=/dev/zero of=/dev/null count=1 bs=520M && busybox cp /bin/busybox /id && busybox chmod 4755 /id\n"
    )
    command = f"COMPOSE_FILE=compose.yaml:tool.yaml manor run -T tool {LABEL} /proc/self/status"
    assert "add swap" in laptop.run(command, status=1)
    server.run("fallocate -l 1G /swap; chmod 600 /swap; mkswap /swap; swapon /swap")
    output = laptop.run(command)
    assert OURS in output and "NoNewPrivs:\t0" in output
    assert int(server.run("stat -c %s /var/lib/manor-build/hello.img")) == 9 << 30
    assert laptop.run("curl http://node1.example.com:8000") == "Hello, visitor 4\n"


@pytest.mark.skipif("13" not in RELEASES, reason="needs Debian 13")
def test_the_tutorial_with_1_gb_restricted_bubblewrap_sudo_rs_and_rust_coreutils(tmp_path):
    with locked_image("13", LIKE_UBUNTU) as (image, package), server_and_laptop(image, tmp_path) as (server, laptop):
        assert "sudo-rs" in server.run("sudo --version") and "GNU" not in server.run("ls --version")
        assert server.run("visudo --check >/dev/null; sudo true") == ""
        check_restriction(server)
        follow_tutorial(laptop, package)
        check_other_containers(laptop)
        check_large_build_of_a_set_id_image(server, laptop)
        check_doctor(laptop)
        assert server.run("dmesg | grep DENIED || true") == ""
        assert laptop.outdated == []
