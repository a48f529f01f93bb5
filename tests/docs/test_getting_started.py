"""Run the commands of the Compose tutorial and of the CI guide on fresh nodes, and compare their output with the text.

Tests reach no registry, so the two image names in the tutorial's files are replaced by stand-ins.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.compose.stand_in_images import files_layer
from tests.demo.machines import machines
from tests.docs.pages import DOCS, commands, is_shown, write_files
from tests.lithos.stand_ins.images import unpacked_packages
from tests.vagga.oci_images import busybox_layer, layer, write_layout

COMMAND_TIMEOUT_S = 600


def write_project(tutorial, directory):
    write_files(tutorial.replace("redis:7.4.2", "oci:redis").replace("busybox:1.37", "oci:busybox"), directory)
    applets = layer(*(f"bin/{name} -> busybox" for name in ("httpd", "nc", "printf", "tr")))
    write_layout(directory / "busybox", [busybox_layer(), applets], Cmd=["sh"])
    write_layout(
        directory / "redis",
        [busybox_layer(), files_layer(unpacked_packages(), "usr/bin/redis-server", "usr/bin/redis-cli")],
        Cmd=["redis-server"],
        WorkingDir="/data",
        ExposedPorts={"6379/tcp": {}},
        Volumes={"/data": {}},
    )


class Computer:
    """A shell in `home/hello`, whose `ssh` and `curl` reach the nodes as NAME.example.com."""

    def __init__(self, cluster, home, key):
        self.project = home / "hello"
        self.outdated = []  # lines of the pages that a command did not print
        addresses = {f"{name}.example.com": cluster.address(name) for name in cluster.names}
        aliases = "".join(f"Host {host}\n    HostName {address}\n" for host, address in addresses.items())
        settings = (cluster.directory / "ssh_config").read_text().replace(str(cluster.directory / "key"), str(key))
        settings = settings.replace("%h", "%r-%h")  # logins must not share root's connection
        routes = "".join(f"connect-to = {host}::{address}:\n" for host, address in addresses.items())
        (home / "bin").mkdir(parents=True)
        (home / "ssh_config").write_text(aliases + settings)
        ssh = shlex.join([shutil.which("ssh"), "-F", str(home / "ssh_config")])
        (home / "bin/ssh").write_text(f'#!/bin/sh\nexec {ssh} "$@"\n')
        (home / "bin/ssh").chmod(0o755)
        # A node's ingress opens a new port a moment after the service is ready.
        (home / ".curlrc").write_text(f'{routes}noproxy = "*"\nsilent\nshow-error\nretry = 7\nretry-all-errors\n')
        (home / "gitconfig").write_text("[user]\nname = Ann\nemail = ann@example.com\n")
        self.environment = os.environ | {
            "PATH": f"{home / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(home),
            "CURL_HOME": str(home),
            "GIT_CONFIG_GLOBAL": str(home / "gitconfig"),
        }

    def run(self, command, status=0):
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=self.project,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
        )
        print(f"$ {command}\n{done.stdout}", flush=True)
        assert done.returncode == status, f"{command}: {done.stdout}"
        return done.stdout

    def follow(self, text):
        """Run the commands of a page, and return their outputs. One that shows a failed deployment must fail."""
        outputs = []
        for command, shown in commands(text):
            output = self.run(command, status=int(any("Fix the cause" in line for line in shown)))
            self.outdated += [(command, line) for line in shown if not is_shown(line, output)]
            outputs.append(output)
        return outputs


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_the_tutorial_and_the_ci_guide_work_as_written(tmp_path):
    tutorial = (DOCS / "getting-started.md").read_text()
    preparation, job = (DOCS / "howto/deploy-from-ci.md").read_text().split("## The job")
    with machines(3) as cluster:
        laptop = Computer(cluster, tmp_path / "laptop", cluster.directory / "key")
        write_project(tutorial, laptop.project)
        outputs = laptop.follow(tutorial)
        visits = [output.strip() for output in outputs if ", visitor" in output]
        assert visits == ["Hello, visitor 1", "Welcome, visitor 2", "Hello, visitor 3", "Hello, visitor 4"]
        with tarfile.open(laptop.project / "hello-data.tar.gz") as archive:
            assert any("appendonly" in name for name in archive.getnames())

        # CI has a clone, its own SSH key and the secrets: no saved cluster, no .env and no build cache.
        runner = Computer(cluster, tmp_path / "runner", laptop.project / "ci-key")
        laptop.run(f"ssh-keygen -q -t ed25519 -N '' -f ci-key && git clone -q . {runner.project}")
        *_, token = laptop.follow(preparation)
        password = (laptop.project / ".env").read_text().strip().partition("=")[2]
        runner.environment |= {"CI": "true", "VERWALTER_TOKEN": token.split()[-1], "REDIS_PASSWORD": password}
        runner.follow(job)
        assert laptop.run("curl http://node2.example.com:8000") == "Welcome, visitor 5\n"
    assert laptop.outdated + runner.outdated == []
