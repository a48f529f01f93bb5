"""One QEMU virtual machine, controlled through a serial port and the QEMU monitor (QMP)."""

import contextlib
import json
import os
import re
import secrets
import shlex
import socket
import subprocess
import time
from pathlib import Path

from tests.waiting import wait_until

MEMORY_MB = 512  # the smallest supported node
FAST_BOOT = "mitigations=off no_timer_check cryptomgr.notests modprobe.blacklist=ata_piix,ata_generic"
DEADLINE_S = 900  # emulation on a busy host is a hundred times slower than a real machine


def _accelerator():
    has_extensions = re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text())
    return "kvm" if has_extensions and os.access("/dev/kvm", os.W_OK) else "tcg"


class Machine:
    """Writes only to `directory`. After `save`, that directory is a snapshot from which other machines can resume."""

    memory_mb = MEMORY_MB
    devices = ()  # more options for QEMU

    def __init__(self, image, directory, snapshot=None):
        self._image, self._directory, self._snapshot = image, directory, snapshot
        self._running = contextlib.ExitStack()

    def __enter__(self):
        self._directory.mkdir(exist_ok=True)
        backing = ("-b", (self._snapshot or self._image) / "disk", "-F", "qcow2" if self._snapshot else "raw")
        subprocess.run(["qemu-img", "create", "-qf", "qcow2", *backing, self._directory / "disk"], check=True)
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            if self._snapshot:
                self._start("-incoming", f"exec:cat {shlex.quote(str(self._snapshot / 'memory'))}")
                self._wait_for_state("running")
            else:
                self.boot()
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        self.cut_power()
        print((self._directory / "console").read_text(errors="replace")[-8000:])  # pytest shows it on failure

    def boot(self):
        self._start()
        self._read_result("boot")

    def reboot(self):
        self.run("systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        self._process.wait(DEADLINE_S)
        self.cut_power()
        self.boot()

    def cut_power(self):
        """Whatever the guest has not written to its disk is lost."""
        self._running.close()

    def save(self):
        self.run("sync")
        partial = self._directory / "memory.partial"
        self._monitor("migrate-set-parameters", {"max-bandwidth": 1 << 40, "downtime-limit": 60_000})
        self._monitor("migrate", {"uri": f"exec:cat > {shlex.quote(str(partial))}"})
        self._wait_for_state("postmigrate")
        self._process.terminate()
        self._process.wait(DEADLINE_S)
        partial.rename(self._directory / "memory")

    def run(self, script):
        """Run a `sh -e` script as root and return its output."""
        status, output = self._execute(script)
        assert status == 0, f"{script}\nexited with status {status}:\n{output}"
        return output

    def wait_for(self, script):
        """Repeat a script until it succeeds, and return its output."""
        deadline = time.monotonic() + DEADLINE_S
        while time.monotonic() < deadline:
            status, output = self._execute(script)
            if status == 0:
                return output
            time.sleep(1)
        return self.run(script)

    def write(self, path, text):
        self.run(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} > {path}")

    def _execute(self, script):
        marker, escaped = secrets.token_hex(4), script.replace("\\", "\\\\").replace("\n", "\\n")
        self._shell.write(f"{marker} {escaped}\n".encode())
        self._shell.flush()
        return self._read_result(marker)

    def _read_result(self, marker):
        output = ""
        for line in self._shell:
            text, found, status = line.decode(errors="replace").partition(f"<{marker} ")
            output += text
            if found:
                return int(status.rstrip(">\r\n")), output.strip()
        raise ConnectionError(f"QEMU exited: {output}")

    def _start(self, *options):
        (self._shell, shell), (self._qmp, qmp) = self._channel(), self._channel()
        command = [
            "setpriv", "--pdeathsig", "KILL", "qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none",
            "-accel", _accelerator(), "-m", str(self.memory_mb), *self.devices,
            "-cpu", "Nehalem,+rdrand",  # the oldest that NumPy supports; AVX is slow to emulate
            "-kernel", self._image / "kernel", "-initrd", self._image / "initramfs",
            "-append", f"console=ttyS0 quiet panic=-1 {FAST_BOOT}",
            "-drive", f"file={self._directory}/disk,if=virtio",
            "-serial", f"file:{self._directory}/console",
            "-chardev", f"socket,id=shell,fd={shell.fileno()}", "-serial", "chardev:shell",
            "-chardev", f"socket,id=qmp,fd={qmp.fileno()}", "-mon", "qmp,mode=control", *options,
        ]  # fmt: skip
        with shell, qmp:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=(shell.fileno(), qmp.fileno()))
        self._process = self._running.enter_context(process)
        self._running.callback(process.kill)
        self._qmp.readline()  # the greeting
        self._monitor("qmp_capabilities")

    def _channel(self):
        ours, theirs = socket.socketpair()
        with ours:
            ours.settimeout(DEADLINE_S)
            return self._running.enter_context(ours.makefile("rwb")), theirs

    def _monitor(self, command, arguments=None):
        self._qmp.write(json.dumps({"execute": command, "arguments": arguments or {}}).encode() + b"\n")
        self._qmp.flush()
        response = next(message for message in map(json.loads, self._qmp) if "event" not in message)
        assert "return" in response, response
        return response["return"]

    def _wait_for_state(self, wanted):
        wait_until(lambda: self._monitor("query-status")["status"] == wanted, f"a machine that is {wanted}", DEADLINE_S)
