"""The scripts that install packages wait for another user of apt. Both apt and /var are mocks."""

import fcntl
import os
import subprocess

import pytest

from manor.host.shell import shell_script

SCRIPTS = ["apt_reaches", "apt_install", "apt_install_builder"]


@pytest.fixture(params=["lib/apt/lists", "cache/apt/archives"])
def lock(request, tmp_path):
    (tmp_path / request.param).mkdir(parents=True)
    with open(tmp_path / request.param / "lock", "w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        yield file


@pytest.fixture
def start(tmp_path, monkeypatch):
    """The mock's simulated installations succeed once it has really run."""
    (tmp_path / "cache/manor-setup").mkdir(parents=True)
    (tmp_path / "apt-get").write_text(f'#!/bin/sh\ncd {tmp_path}\n[ "$2" = -s ] || touch ran\n[ -e ran ]\n')
    (tmp_path / "apt-get").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    def start(script):
        command = ["sh", "-euc", script.replace("/var/", f"{tmp_path}/"), "sh", "package"]
        return subprocess.Popen(command, stderr=subprocess.PIPE, text=True)

    return start


@pytest.mark.parametrize("name", SCRIPTS)
def test_apt_runs_once_the_lock_is_free(start, lock, tmp_path, name):
    with start(shell_script(name)) as script, lock:
        assert f"(PID {os.getpid()}), which locks apt" in script.stderr.readline()
        assert not (tmp_path / "ran").exists()
    assert (script.returncode, (tmp_path / "ran").exists()) == (0, True)


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_program_that_keeps_the_lock_is_named(start, lock, name):
    with start(shell_script(name).replace("apt_waited=0", "apt_waited=300")) as script:
        assert f"(PID {os.getpid()}) still locks apt" in script.stderr.read()
    assert script.returncode == 1
