"""ssh command lines: quoting for any login shell, greetings, and options. tests/cli/test_setup.py uses a real sshd."""

import random
import shlex
import subprocess

import pytest

from manor.cli.remote import Remote
from manor.config.programs import ProgramMissing
from manor.http import ssh

AWKWARD = ["", "a b", "it's", '"$HOME" `id` $(id)', "!!", "\\", "\\\\'", "a\nb\r\n", "%s\\c\\0101", "\n1", "é*{a,b}~#"]


@pytest.mark.parametrize(
    "shell", ["sh", *(pytest.param(s, marks=pytest.mark.system) for s in ("bash", "fish", "tcsh"))]
)
def test_every_login_shell_passes_a_script_on_unchanged(shell):
    line = ssh.for_any_shell(f'printf "%s\\0" {shlex.join(AWKWARD)} "$@"\ncat; exit 3') + " --appended ."
    done = subprocess.run([shell, "-c", line], input=b"input", capture_output=True)
    assert (done.returncode, done.stdout.decode().split("\0")) == (3, [*AWKWARD, "--appended", ".", "input"])


@pytest.mark.parametrize("greeting", [b"", b"Welcome\n", b"\x1b[0m\xffno newline", b"x" * 65530], ids=len)
def test_a_greeting_is_dropped_and_data_and_exit_status_are_kept(greeting):
    data = random.Random(0).randbytes(300_000) + ssh.MARKER
    command = [*ssh.SKIP_GREETING, "sh", "-c", "cat; exit 7"]
    done = subprocess.run(command, input=greeting + ssh.MARKER + data, capture_output=True)
    assert (done.returncode, done.stdout) == (7, data)


def test_the_message_of_an_account_that_runs_no_commands_is_kept():
    assert subprocess.check_output([*ssh.SKIP_GREETING, "echo", "log in as admin"]) == b"log in as admin\n"


def effective_config(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    command = [*ssh.session_command(["ssh", "-F", str(tmp_path / name)], "node"), "-G", "node"]
    return dict(line.partition(" ")[::2] for line in subprocess.check_output(command, text=True).splitlines())


@pytest.mark.system
def test_connections_are_shared_unless_the_user_has_configured_it(tmp_path):
    first, second = (effective_config(tmp_path, name, f"ProxyJump {name}\n") for name in "ab")
    assert first["controlmaster"] == "auto"
    assert first["controlpath"] != second["controlpath"]
    own = effective_config(tmp_path, "own", "ControlPath /own\nConnectTimeout 7\n")
    assert (own["controlmaster"], own["controlpath"], own["connecttimeout"]) == ("false", "/own", "7")


def test_a_missing_ssh_is_reported_with_the_command_that_installs_it(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ProgramMissing, match="ssh: not found; run `sudo apt install openssh-client`"):
        Remote("node").run("true")


@pytest.mark.system
@pytest.mark.parametrize("option", ["-t", "-T"])
def test_ssh_adds_only_its_errors_to_a_session(option):
    command = Remote("node", ("ssh", "-F", "/dev/null")).command("true", option)
    words = command[command.index("ssh") + 1 :]
    assert "loglevel ERROR" in subprocess.check_output(["ssh", "-G", *words], text=True).splitlines()
