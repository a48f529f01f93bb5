"""Run the command blocks of the manual's procedures on test nodes, as they are written."""

import contextlib
import os
import pty
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

from tests.docs.pages import DOCS

PAGES = (
    "production.md",
    "servers/nodes.md",
    "servers/recovery.md",
    "servers/upgrade.md",
    "teams/access.md",
)
_HEADING_OR_BLOCK = re.compile(r"^#+ ([^\n]*)$|^ *(`{3,}|~{3,})([^\n]*)\n(.*?)^ *\2$", re.MULTILINE | re.DOTALL)


def parse_procedures(text):
    """Map each heading that has code blocks to their commands. Only `console` blocks have other lines."""
    procedures, heading = {}, None
    for title, _, language, block in _HEADING_OR_BLOCK.findall(text):
        if title:
            heading = title
            continue
        lines = re.findall(r"(?m)^ *\$ (.*)", block) if language == "console" else block.splitlines()
        procedures.setdefault(heading, []).extend(filter(None, map(str.strip, lines)))
    return procedures


def read_procedures():
    return parse_procedures("\n".join((DOCS / page).read_text() for page in PAGES))


class Computer:
    """An operator's computer. It has its own ~/.config/manor, and its `ssh` reaches the test nodes."""

    def __init__(self, cluster, config, directory=None):
        self.cluster, self.config, self.directory = cluster, config, directory or config
        self.directory.mkdir(parents=True, exist_ok=True)
        self.environment = os.environ | {
            "XDG_CONFIG_HOME": str(config),
            "MANOR_SSH_COMMAND": shlex.join(cluster.ssh),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    @property
    def token(self):
        return (self.config / "manor/clusters/default/token").read_text().strip()

    def manor(self, *words, status=0):
        return self.run(shlex.join(["manor", *words]), status=status)

    def follow(self, heading, *, answer=None, status=0):
        """Run all commands below a heading, and return the output of each, without the waits of a busy machine."""
        results = [self.run(line, answer=answer, status=status) for line in read_procedures()[heading]]
        return [done.stdout + re.sub(r"(?m)^waiting for .*\n", "", done.stderr) for done in results]

    def run(self, line, *, answer=None, status=0):
        """Run a line in a shell. With `answer`, its input is a terminal. A `status` of None accepts any."""
        script = f'ssh() {{ command {shlex.join(self.cluster.ssh)} "$@"; }}\n{line}'
        with _input(answer) as stdin:
            done = subprocess.run(
                script,
                shell=True,
                cwd=self.directory,
                env=self.environment,
                stdin=stdin,
                capture_output=True,
                text=True,
            )
        print(time.strftime("%X"), line, done.stdout[-1000:], done.stderr[-1000:])
        assert status in (None, done.returncode), done.stdout + done.stderr
        return done


@contextlib.contextmanager
def _input(answer):
    if answer is None:
        yield subprocess.DEVNULL
        return
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, f"{answer}\n".encode())
        yield terminal
    finally:
        os.close(keyboard)
        os.close(terminal)
