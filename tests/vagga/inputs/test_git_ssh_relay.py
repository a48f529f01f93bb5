"""The relay lets git fetch with the user's SSH credentials, and nothing else."""

import json
import os
import subprocess
import sys

import pytest

from tests.vagga.git_remote import private_repository

pytestmark = pytest.mark.system

WORKER = "import json, sys, manor.vagga.inputs.git_ssh_relay as r; print(json.dumps(r.start_relay())); sys.stdin.read()"


def test_a_fetch_is_relayed_and_a_push_is_not(tmp_path):
    url, user = private_repository(tmp_path, {"file": "private"})
    with subprocess.Popen(
        [sys.executable, "-uc", WORKER], env=os.environ | user, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as worker:
        environ = {"PATH": os.environ["PATH"], **json.loads(worker.stdout.readline())}

        def git(*words):
            return subprocess.run(["git", *words], cwd=tmp_path, env=environ, capture_output=True, text=True).stderr

        for name, address in (("a", url), ("b", f"git@git.invalid:{tmp_path}/private.git")):
            assert git("clone", "-q", address, name) == "" and (tmp_path / name / "file").read_text() == "private"
        assert "does not appear to be a git repository" in git("ls-remote", f"{url}/missing")
        assert "relays only fetches" in git("-C", "a", "push")
        relay = "/".join(environ["GIT_CONFIG_PARAMETERS"].removeprefix("'url.").split("/")[:3])
        assert "relays only fetches" in git("ls-remote", url.replace("ssh:/", f"{relay}/{'0' * 32}"))
    calls = (tmp_path / "ssh.log").read_text().splitlines()
    assert len(calls) == 3 and calls[0].endswith(f"-p 2222 git@git.invalid git-upload-pack '{tmp_path}/private.git'")
