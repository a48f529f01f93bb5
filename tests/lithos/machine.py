"""An isolated lithos installation per test: config, images, logs, runtime directories, a cgroup and real containers."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pyrage
import yaml

from manor.host.kernel import cgroups, mounts, namespaces
from manor.host.kernel.files import write_whole
from manor.host.lithos_files.output import output_files
from manor.host.lithos_files.sandbox import DEFAULT_SANDBOX_TEXT
from manor.host.lithos_files.state import InstanceStatus, MasterStatus, Record, RecordStore, read_status
from manor.lithos.master.bootstrap import MULTIPROC_DIR
from tests.waiting import wait_until

PATIENCE_S = 120.0
BIN = Path(sys.executable).parent


class Machine:
    """Files are written as JSON, which is YAML. The master config is nearly empty, as far as parallel tests allow."""

    def __init__(self, root: Path, guest: Path) -> None:
        self.root = root
        self.guest = guest
        self.cgroup = f"lithos-test-{root.name}.slice"
        self.master: subprocess.Popen[bytes] | None = None
        self.images = root / "images"
        self.run_dir = root / "run"
        self.log_dir = root / "log"
        self.host_dir = root / "host"
        self._cleanup = contextlib.ExitStack()
        for name in ("images", "sandboxes", "processes", "host", "log", "run"):
            (root / name).mkdir()
        mounts.mount("run", self.run_dir, "tmpfs", 0, "mode=0755")
        self.write_master()
        self.sandbox("shop")

    # --- files ------------------------------------------------------------------------------------------------

    @property
    def config(self) -> Path:
        return self.root / "master.yaml"

    def write_master(self, **options: Any) -> None:
        document = {
            "runtime-dir": str(self.run_dir),
            "log-dir": str(self.log_dir),
            "cgroup-name": self.cgroup,
            "log-level": "info",
            **options,
        }
        self.config.write_text(json.dumps(document))

    def sandbox(self, name: str, **options: Any) -> None:
        document = {
            "image-dir": str(self.images),
            "allow-users": ["1-100"],
            "default-user": 1,
            "allow-groups": ["0-100"],
            "allow-tcp-ports": ["1024-65535"],
            **options,
        }
        (self.root / f"sandboxes/{name}.yaml").write_text(json.dumps(document))

    def default_sandbox(self, network: str = "host") -> str:
        """Replace the sandbox `shop` with the default sandbox. Returns the public key."""
        if network == "bridged":
            self._enter_own_network()
        key = pyrage.x25519.Identity.generate()
        write_whole(self.root / "default.key", f"{key}\n".encode(), mode=0o600)
        options = yaml.safe_load(DEFAULT_SANDBOX_TEXT) | {
            "image-dir": f"{self.images}/@{{role}}",
            "used-images-list": None,
            "volumes-dir": f"{self.root}/volumes/@{{role}}",
            "secrets-private-key": str(self.root / "default.key"),
            "network": network,
        }
        (self.root / "default-sandbox.yaml").write_text(json.dumps(options))
        (self.root / "sandboxes/shop.yaml").unlink()
        return str(key.to_public())

    def _enter_own_network(self) -> None:
        """Move this thread, and all that it starts, until `tear_down`. Parallel tests would share one bridge."""
        former = self._cleanup.enter_context(open("/proc/thread-self/ns/net"))  # noqa: SIM115
        namespaces.unshare(namespaces.NEWNET)
        self._cleanup.callback(namespaces.enter, former.fileno())
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    def image(self, name: str = "first", configs: Mapping[str, Mapping[str, Any] | str] = {}) -> Path:
        """A small image: busybox, the guest program, and container configs by name."""
        image = self.images / name
        for directory in ("bin", "dev", "proc", "sys", "etc", "tmp", "config", "data"):
            (image / directory).mkdir(parents=True, exist_ok=True)
        if not (image / "bin/busybox").exists():
            os.link(_busybox(self.root), image / "bin/busybox")
            os.link(self.guest, image / "bin/guest")
            (image / "bin/sh").symlink_to("busybox")
        for config, content in configs.items():
            text = content if isinstance(content, str) else json.dumps(content)
            (image / f"config/{config}.yaml").write_text(text)
        return image

    def processes(self, entries: Mapping[str, Any] | str, sandbox: str = "shop") -> Path:
        """Replace the file at once, as lithos_switch does: a reload in progress would take an empty one for a stop."""
        path = self.root / f"processes/{sandbox}.yaml"
        write_whole(path, (entries if isinstance(entries, str) else json.dumps(entries)).encode())
        return path

    def new_processes(self, entries: Mapping[str, Any] | str) -> Path:
        path = self.root / "new.yaml"
        path.write_text(entries if isinstance(entries, str) else json.dumps(entries))
        return path

    # --- commands ---------------------------------------------------------------------------------------------

    def start(
        self, *, program: Sequence[str | Path] = (BIN / "lithos_tree",), in_own_mounts: bool = False
    ) -> subprocess.Popen[bytes]:
        before = ["unshare", "--mount"] if in_own_mounts else []
        with open(self.root / "tree.err", "ab") as output:
            self.master = subprocess.Popen(
                [*before, *program, "--config", self.config],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={MULTIPROC_DIR: str(self.run_dir / "metrics"), **os.environ, "TERM": "xterm"},  # as its unit does
            )
        return self.master

    def run(self, program: str, *words: str | Path, **options: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [BIN / program, *words], check=False, capture_output=True, text=True, timeout=PATIENCE_S, **options
        )

    def check(self, *words: str | Path) -> subprocess.CompletedProcess[str]:
        return self.run("lithos_check", "-C", self.config, *words)

    def switch(self, entries: Mapping[str, Any] | str, sandbox: str = "shop") -> subprocess.CompletedProcess[str]:
        return self.run("lithos_switch", "--master", self.config, sandbox, self.new_processes(entries))

    def command(self, name: str, *words: str, **options: Any) -> subprocess.CompletedProcess[str]:
        return self.run("lithos_cmd", "--master", self.config, "shop", name, *words, **options)

    def signal(self, number: int) -> None:
        assert self.master is not None
        self.master.send_signal(number)

    def stop(self) -> int:
        assert self.master is not None
        self.signal(signal.SIGTERM)
        return self.master.wait(PATIENCE_S)

    def kill(self) -> None:
        assert self.master is not None
        self.master.kill()
        self.master.wait(PATIENCE_S)

    # --- what is seen -----------------------------------------------------------------------------------------

    def status(self) -> MasterStatus | None:
        return read_status(self.run_dir / "status.json")

    def instances(self) -> dict[str, InstanceStatus]:
        status = self.status()
        return {one.name: one for one in status.instances} if status is not None else {}

    def error(self, name: str) -> str:
        """What status.json says is wrong with an instance."""
        found = self.instances().get(name)
        return "" if found is None else found.error or ""

    def record(self, name: str) -> Record:
        """Of the container that runs."""
        records = RecordStore(self.run_dir / "containers").read_all()[0]
        return next(one for one in records if one.name == name and one.state == "running")

    def states(self) -> dict[str, str]:
        return {name: one.state for name, one in self.instances().items()}

    def wait_states(self, **wanted: str) -> dict[str, InstanceStatus]:
        """`web_0="ready"`: exactly these instances of sandbox shop are in these states."""
        expected = {f"shop/{key.replace('_', '.')}": state for key, state in wanted.items()}
        wait_until(lambda: self.states() == expected, lambda: f"{expected}; {self.describe()}")
        return self.instances()

    def pid(self, name: str) -> int:
        pid = self.instances()[name].pid
        assert pid is not None
        return pid

    def restarted(self, count: int) -> None:
        """Wait for that many lives of the master in all."""
        wait_until(lambda: self.metric("master_starts_total") == count, f"{count} lives of the master")

    def metric(self, name: str, entry: str | None = None) -> float | None:
        """`lithos_NAME` of SANDBOX/PROCESS, or of all together, as the library itself reads its files."""
        from prometheus_client.multiprocess import MultiProcessCollector

        if not (self.run_dir / "metrics").exists():
            return None
        samples = [
            sample
            for metric in MultiProcessCollector(None, str(self.run_dir / "metrics")).collect()
            for sample in metric.samples
            if sample.name == f"lithos_{name}"
            and entry in (None, f"{sample.labels.get('sandbox')}/{sample.labels.get('process')}")
        ]
        return sum(sample.value for sample in samples) if samples else None

    def output(self, sandbox: str = "shop", process: str | None = None) -> str:
        """What all instances have written, one after the other."""
        return "".join(one.path.read_text() for one in output_files(self.log_dir / "output", sandbox, process))

    def said(self, line: str) -> int:
        """How often the processes have printed just this line."""
        return self.output().splitlines().count(line)

    def log(self) -> str:
        path = self.log_dir / "master.log"
        return path.read_text() if path.exists() else ""

    def describe(self) -> str:
        return f"states {self.states()}, log:\n{self.log()}\n{(self.root / 'tree.err').read_text()}\n{self.output()}"

    def groups(self) -> list[str]:
        """The cgroups of containers that there are, in any hierarchy."""
        found = {p.name for h in cgroups.layout().hierarchies for p in (h / self.cgroup).glob("*.scope")}
        return sorted(found)

    def groups_of_commands(self) -> list[str]:
        return [name for name in self.groups() if ":cmd." in name]

    def leftovers(self) -> list[str]:
        """Whatever a clean stop should have taken away."""
        found = [str(h / self.cgroup) for h in cgroups.layout().hierarchies if (h / self.cgroup).exists()]
        found += [m.target for m in mounts.read_mounts() if m.target.startswith(f"{self.run_dir}/")]
        return found + [str(path) for path in self.run_dir.rglob("*")]

    def tear_down(self) -> None:
        self._cleanup.close()
        if self.master is not None and self.master.poll() is None:
            self.kill()
        for record in RecordStore(self.run_dir / "containers").read_all()[0]:
            if record.init_pid is not None and self._is_ours(record.init_pid):
                os.kill(record.init_pid, signal.SIGKILL)
        with contextlib.suppress(OSError):
            cgroups.kill_all(f"/{self.cgroup}")
            cgroups.remove(f"/{self.cgroup}")
        for mount in reversed(mounts.read_mounts()):
            if mount.target.startswith(str(self.root)):
                mounts.unmount(mount.target, lazy=True)
        shutil.rmtree(self.root, ignore_errors=True)

    def _is_ours(self, pid: int) -> bool:
        try:
            return str(self.images) in Path(f"/proc/{pid}/mountinfo").read_text()
        except OSError:  # it has ended
            return False


def _busybox(root: Path) -> Path:
    """A copy on the same file system, to be linked into images."""
    copy = root / "busybox"
    if not copy.exists():
        shutil.copy2("/bin/busybox", copy)
    return copy


SLEEPER: Mapping[str, Any] = {"executable": "/bin/busybox", "arguments": ["sleep", "100000"]}


def shell(script: str, **options: Any) -> dict[str, Any]:
    """A container config that runs a shell script."""
    return {"executable": "/bin/busybox", "arguments": ["sh", "-c", script], **options}
