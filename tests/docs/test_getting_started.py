"""Run the commands of the Compose tutorial and of the CI guide on fresh nodes, and compare their output with the text.

manor runs as on a Mac with only OpenSSH and git, so a node builds. The two images are stand-ins in a private registry.
"""

import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from manor.image_delivery.build_protocol import ENABLED_FILE
from tests.cli.demo.machines import machines
from tests.deploy.compose.stand_in_images import files_layer
from tests.docs import ci_jobs
from tests.docs.pages import DOCS, commands, is_shown, write_files
from tests.lithos.stand_ins.images import unpacked_packages
from tests.portable import services
from tests.portable.client import FOREIGN, install_as_wheel
from tests.vagga.oci_images import busybox_layer, layer, write_layout

COMMAND_TIMEOUT_S = 600
LINUX_MANOR = Path(sys.executable).with_name("manor")
SECRET = "build-91c4e07b6d3a"
TOOL = """
services:
  tool:
    profiles: [tools]
    build: { context: tool, secrets: [token] }
    command: cat /digest
secrets:
  token: { environment: BUILD_TOKEN }
"""


def write_images(directory):
    """Return the layouts by the names that the tutorial uses."""
    applets = layer(*(f"bin/{name} -> busybox" for name in ("httpd", "nc", "printf", "tr", "sha256sum", "dd")))
    write_layout(directory / "busybox", [busybox_layer(), applets], Cmd=["sh"])
    write_layout(
        directory / "redis",
        [busybox_layer(), files_layer(unpacked_packages(), "usr/bin/redis-server", "usr/bin/redis-cli")],
        Cmd=["redis-server"],
        WorkingDir="/data",
        ExposedPorts={"6379/tcp": {}},
        Volumes={"/data": {}},
    )
    return {"redis:7.4.2": directory / "redis", "busybox:1.37": directory / "busybox"}


class Computer:
    """A shell in `home/hello`, whose `ssh` and `curl` reach the nodes as NAME.example.com."""

    timeout_s = COMMAND_TIMEOUT_S

    def __init__(self, cluster, home, key):
        self.home = home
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
        (home / "bare").mkdir()
        (home / "bare/ssh").symlink_to(home / "bin/ssh")
        for program in ("git", "ssh-keygen"):
            (home / "bare" / program).symlink_to(shutil.which(program))
        bare = [f"PATH={home / 'bare'}", f"PYTHONPATH={FOREIGN}:{home.with_name('site')}"]
        manor = shlex.join(["env", *bare, str(LINUX_MANOR)])
        (home / "bin/manor").write_text(f'#!/bin/sh\nexec {manor} "$@"\n')
        (home / "bin/manor").chmod(0o755)
        # A node's ingress opens a new port a moment after the node or the service is ready.
        # `show-error` would add each retry to the output.
        (home / ".curlrc").write_text(f'{routes}noproxy = "*"\nsilent\nretry = 7\nretry-all-errors\n')
        (home / "gitconfig").write_text("[user]\nname = Ann\nemail = ann@example.com\n")
        self.environment = os.environ | {
            "PATH": f"{home / 'bin'}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(home),
            "DOCKER_CONFIG": str(home),
            "CURL_HOME": str(home),
            "GIT_CONFIG_GLOBAL": str(home / "gitconfig"),
        }

    def log_in(self, registry):
        (self.home / "config.json").write_text(json.dumps({"auths": {registry: {"auth": services.AUTH}}}))

    def run(self, command, status=0):
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=self.project,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=self.timeout_s,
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


def files_with(cluster, node, *texts):
    """Search what a node writes to, including the raw blocks of its build caches."""
    roots = [cluster.file(node, path) for path in ("etc", "var", "run", "tmp", "root", "home", "dev/shm")]
    grep = ["grep", "-lsF", *(f"-e{text}" for text in texts)]
    found = subprocess.run(["find", *roots, "-xdev", "-type", "f", "-exec", *grep, "{}", "+"], capture_output=True)
    return [Path(os.fsdecode(path)).name for path in found.stdout.splitlines()]


def check_secret_and_memory_limit(cluster, laptop, registry):
    """`manor run` builds a service that is not deployed. This needs no git either."""
    (laptop.home / "bare/git").unlink()
    (laptop.project / "tool.yaml").write_text(TOOL)
    (dockerfile := laptop.project / "tool/Dockerfile").parent.mkdir()
    base = f"FROM {registry}/busybox:1.37\n"
    dockerfile.write_text(f"{base}RUN --mount=type=secret,id=token sha256sum /run/secrets/token > /digest\n")
    laptop.environment |= {"COMPOSE_FILE": "compose.yaml:tool.yaml", "BUILD_TOKEN": SECRET}
    assert hashlib.sha256(SECRET.encode()).hexdigest() in laptop.run("manor run -T tool")
    assert "hello.img" in files_with(cluster, "node1", "Welcome, visitor %s")
    for node in cluster.names:
        assert files_with(cluster, node, SECRET, services.PASSWORD, services.AUTH) == []

    percent_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 100 >> 20
    percent = 300 // percent_mib + 1
    with cluster.file("node1", "/etc/manor/builds.yaml").open("a") as limits:
        limits.write(f"memory-percent: {percent}\nswap-percent: 0\n")
    dockerfile.write_text(f"{base}RUN dd if=/dev/zero of=/dev/null count=1 bs={percent * percent_mib + 100}M\n")
    assert "`memory-percent`" in laptop.run("manor run -T tool", status=1)


def check_setting(cluster, laptop):
    """Nodes that were added later build too, and a computer with apt gives the tools to nodes without a mirror."""
    assert all(cluster.file(node, ENABLED_FILE).exists() for node in cluster.names)
    laptop.run("manor setup --no-node-builds")
    assert laptop.run("manor deploy", status=1).endswith("an administrator runs `manor setup --node-builds`\n")
    services.remove_mirror(cluster, "node3")
    laptop.run(f"PYTHONPATH={laptop.home.with_name('site')} {LINUX_MANOR} setup --node-builds")
    assert all(cluster.file(node, "/usr/bin/buildah").exists() for node in cluster.names)
    assert "nothing has changed" in laptop.run("manor deploy")  # since CI's deployment from another checkout


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_the_tutorial_and_the_ci_guide_work_as_written(tmp_path):
    tutorial = (DOCS / "getting-started.md").read_text()
    images = write_images(tmp_path)
    install_as_wheel(tmp_path / "site")
    with machines(3) as cluster, services.private_registry(cluster, tmp_path / "registry", images) as registry:
        services.add_mirror(cluster)
        laptop = Computer(cluster, tmp_path / "laptop", cluster.directory / "key")
        for name in images:
            tutorial = tutorial.replace(name, f"{registry}/{name}")
        write_files(tutorial, laptop.project)
        laptop.log_in(registry)
        outputs = laptop.follow(tutorial)
        visits = [output.strip() for output in outputs if ", visitor" in output]
        assert visits == ["Hello, visitor 1", "Welcome, visitor 2", "Hello, visitor 3", "Hello, visitor 4"]
        with tarfile.open(laptop.project / "hello-data.tar.gz") as archive:
            assert any("appendonly" in name for name in archive.getnames())

        # CI has a clone, its own SSH key and the secrets: no saved cluster, no .env and no build cache.
        runner = Computer(cluster, tmp_path / "runner", tmp_path / "no-key")
        laptop.run(f"git clone -q . {runner.project}")
        (printed,) = laptop.follow(ci_jobs.PREPARATION)
        password = (laptop.project / ".env").read_text().strip().partition("=")[2]
        runner.log_in(registry)
        jobs = []
        for script, secrets in ci_jobs.deploy_steps(ci_jobs.printed_secrets(printed)):
            runner.environment |= {"CI": "true", "REDIS_PASSWORD": password, **secrets}
            jobs.append(runner.run(script))
        assert "building on node1" in jobs[0]
        assert "nothing has changed" in jobs[1]
        assert re.search(r"Say welcome +ci +current", laptop.run("manor releases"))
        laptop.follow(ci_jobs.REVOCATION)
        assert "Permission denied" in runner.run(script, status=3)
        assert laptop.run("curl http://node2.example.com:8000") == "Welcome, visitor 5\n"
        assert "leave it out" in laptop.run("manor deploy --no-build", status=1)
        (laptop.project / "native").mkdir()
        (laptop.project / "native/manor.yaml").write_text("roles: { site: { image: site } }\n")
        refusal = laptop.run("cd native && manor deploy", status=1)
        assert refusal.endswith("from a Linux computer\n") and refusal.count("\n") == 1
        check_setting(cluster, laptop)
        check_secret_and_memory_limit(cluster, laptop, registry)
    assert laptop.outdated + runner.outdated == []
