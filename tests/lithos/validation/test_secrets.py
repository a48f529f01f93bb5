"""Secrets in age format are readable by one sandbox only and never reach a disk."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pyrage
import pytest

from tests.lithos.machine import Machine, shell
from tests.waiting import wait_until

WEB = {"web": {"image": "first", "config": "/config/web.yaml"}}
PATH = {"PATH": "/bin"}


def write_key(machine: Machine, *identities: Any, name: str = "shop") -> Path:
    path = machine.root / f"{name}.key"
    path.write_text("# keys of a test\n\n" + "".join(f"{identity}\n" for identity in identities))
    path.chmod(0o600)
    return path


def encrypted(text: str, recipient: Any) -> str:
    return str(pyrage.encrypt(text.encode(), [recipient], armored=True), "ascii")


def ssh_key(directory: Path, name: str = "ssh", passphrase: str = "") -> tuple[str, Any]:
    file = directory / name
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", passphrase, "-f", file], check=True)
    return file.read_text(), pyrage.ssh.Recipient.from_str(file.with_suffix(".pub").read_text().strip())


def everything_written(machine: Machine) -> bytes:
    """Logs, records, status, config log: all but the image, the key and what lies on the tmpfs of one container."""
    found = b""
    for directory in (machine.log_dir, machine.run_dir):
        for path in directory.rglob("*"):
            if path.is_file() and "secrets" not in path.parts and "dev" not in path.parts:
                found += path.read_bytes()
    return found


def test_variables_are_decrypted_for_either_kind_of_key_and_told_nowhere(machine: Machine, tmp_path: Path) -> None:
    age, foreign = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
    ssh, ssh_recipient = ssh_key(tmp_path)
    machine.sandbox("shop", **{"secrets-private-key": str(write_key(machine, age, ssh))})
    secrets = {
        "A": encrypted("for-age\n", age.to_public()),
        "B": encrypted("for-ssh", ssh_recipient),
        "C": [encrypted("foreign", foreign.to_public()), encrypted("in-a-list", age.to_public())],
    }
    digest = hashlib.md5(b"for-age|for-ssh|in-a-list").hexdigest()
    config = shell('printf "%s|%s|%s" "$A" "$B" "$C" | busybox md5sum; exec busybox sleep 100', environ=PATH)
    image = machine.image("first", {"web": {**config, "secret-environ-file": "more/secrets.yaml"}})
    (image / "config/more").mkdir()
    (image / "config/more/secrets.yaml").write_text(json.dumps(secrets))
    machine.processes(WEB)
    assert machine.check().returncode == 0
    machine.start()
    wait_until(lambda: machine.said(f"{digest}  -"), machine.describe)
    written = everything_written(machine)
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            written += path.read_bytes()
        except OSError:
            continue  # it has ended
    for secret in (b"for-age", b"for-ssh", b"in-a-list"):
        assert secret not in written


@pytest.mark.slow
def test_keys_that_cannot_be_trusted_or_do_not_fit_refuse_the_start(machine: Machine, tmp_path: Path) -> None:
    key, other = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
    file = write_key(machine, key)
    machine.sandbox("shop", **{"secrets-private-key": str(file)})
    text = encrypted("hush", key.to_public())
    config = {"executable": "/bin/busybox", "arguments": ["sleep", "100"]}
    machine.image("first", {"web": {**config, "secret-environ": {"A": text}}})
    machine.processes(WEB)

    def refused(expected: str) -> None:
        checked = machine.check()
        assert checked.returncode == 1 and expected in checked.stderr, checked.stderr
        assert "AGE-SECRET-KEY" not in checked.stderr and "hush" not in checked.stderr

    file.chmod(0o644)
    refused("has mode 0644; chmod it to 0600")
    machine.start()
    wait_until(lambda: "has mode 0644" in machine.error("shop/web.0"), machine.describe)
    assert "Cannot start" in machine.output()
    write_key(machine, ssh_key(tmp_path, passphrase="long")[0])
    refused(f"{file}:3: this key has a passphrase")
    write_key(machine, other)
    refused(f"secret `A`: no key matches; encrypt it for {other.to_public()}")
    file.write_text("AGE-SECRET-KEY-1BROKEN\n")
    refused(f"{file}:1: this key cannot be used")
    write_key(machine, key)
    assert machine.check().returncode == 0
    machine.sandbox("other", **{"secrets-private-key": str(file)})
    refused("is named by sandbox `other` too")
    (machine.root / "sandboxes/other.yaml").unlink()
    machine.image("first", {"web": {**config, "secret-environ": {"A": text.replace("\n", " ")}}})
    refused("this is not an age file; write it as a block with |")


def test_keys_are_changed_without_a_pause(machine: Machine) -> None:
    old, new = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
    machine.sandbox("shop", **{"secrets-private-key": str(write_key(machine, old, new))})
    script = 'echo "$LITHOS_NAME has $A"; exec busybox sleep 100'
    for name, key in (("old", old), ("new", new)):
        config = {**shell(script, environ=PATH), "secret-environ": {"A": encrypted(name, key.to_public())}}
        machine.image("first", {name: config})
    machine.processes({name: {"image": "first", "config": f"/config/{name}.yaml"} for name in ("old", "new")})
    machine.start()
    wait_until(lambda: machine.said("shop/old.0 has old") and machine.said("shop/new.0 has new"), machine.describe)
    machine.wait_states(old_0="ready", new_0="ready")
    write_key(machine, new)
    for name in ("old", "new"):
        os.kill(machine.pid(f"shop/{name}.0"), 9)
    wait_until(lambda: machine.said("shop/new.0 has new") == 2, machine.describe)
    wait_until(lambda: "no key matches" in machine.error("shop/old.0"), machine.describe)
    assert machine.said("shop/old.0 has old") == 1


def test_secret_files_are_exact_and_vanish(machine: Machine) -> None:
    key = pyrage.x25519.Identity.generate()
    machine.sandbox("shop", **{"secrets-private-key": str(write_key(machine, key))})
    text = json.dumps(encrypted("two\nlines\n\n", key.to_public()))
    script = """
    busybox stat -c '%a %u' /data/tls.key; busybox md5sum < /data/tls.key
    echo x > /data/tls.key || true; echo x > /data/new || true; exec busybox sleep 100
    """
    config = json.dumps({**shell(script, environ=PATH), "volumes": "V"})
    machine.image("first", {"web": config.replace('"V"', "{/data: !Secrets {tls.key: " + text + "}}")})
    machine.processes(WEB)
    machine.start()
    wait_until(lambda: machine.output().count("Read-only file system") == 2, machine.describe)
    digest = subprocess.run(["md5sum"], input=b"two\nlines\n\n", capture_output=True, check=True).stdout.decode()
    assert machine.said("400 1") == 1 and machine.said(digest.strip()) == 1
    assert machine.stop() == 0
    assert machine.leftovers() == []
