"""The secrets of a killed build do not outlive the next one."""

import subprocess
import sys
from pathlib import Path

from manor.vagga.inputs import private_directory as module

HOLDER = """
import sys
from manor.vagga.inputs import private_directory as module
module.MEMORY = sys.argv[1]
with module.private_directory() as directory:
    (directory / "token").write_text("hunter2")
    print(directory, flush=True)
    sys.stdin.read()
"""


def test_a_directory_is_removed_once_its_process_is_dead(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "MEMORY", str(tmp_path))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", HOLDER, tmp_path], text=True, **pipes) as holder:
        held = Path(holder.stdout.readline().strip())
        module.remove_abandoned()
        holder.kill()
    assert (held / "token").read_text() == "hunter2"
    with module.private_directory() as own:
        assert list(tmp_path.iterdir()) == [own]
        assert own.stat().st_mode & 0o777 == 0o700
    assert not list(tmp_path.iterdir())
