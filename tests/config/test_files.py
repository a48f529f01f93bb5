"""A pipe is read whole, or not at all."""

import os
import threading

import pytest

from manor.config import files
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.vagga.errors import SetupError
from manor.vagga.run.environ_file import decode_environ_file


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(files, "WRITER_WITHIN_S", 0.01)
    monkeypatch.setattr(files, "_pipes", {})


@pytest.mark.parametrize("first", [b"", b"A=1\n"])
def test_a_slow_env_file_is_awaited_and_can_be_used_twice(tmp_path, first):
    reader, writer = os.pipe()
    pipe = f"/dev/fd/{reader}"
    os.write(writer, first)
    threading.Timer(0.2, lambda: (os.write(writer, b"B=2\n"), os.close(writer))).start()
    (tmp_path / "compose.yaml").write_text(f"services: {{a: {{image: 'a:${{B}}', env_file: {pipe}}}}}")
    service = load_project(tmp_path, {}, Selection(name="p", env_files=[pipe]), Diagnostics()).spec.services["a"]
    os.close(reader)
    assert (service.image, service.variables) == ("a:2", {"B": "2"} | ({"A": "1"} if first else {}))


def test_a_pipe_without_a_writer_is_an_error(tmp_path):
    os.mkfifo(tmp_path / ".env")
    (tmp_path / "compose.yaml").write_text("services: {a: {image: a}}")
    diagnostics = Diagnostics()
    load_project(tmp_path, {}, Selection(name="p"), diagnostics)
    assert ["nothing writes to this pipe" in problem.text for problem in diagnostics.errors] == [True]


def test_a_daemon_does_not_take_the_start_of_a_pipe_for_the_whole():
    reader, writer = os.pipe()
    os.write(writer, b"half")
    with pytest.raises(OSError, match="still being written"):
        files.read_at_most(f"/dev/fd/{reader}", 100)
    os.close(reader)
    os.close(writer)


def test_an_environ_file_with_other_bytes_than_utf8_is_refused():
    with pytest.raises(SetupError, match="/e:2:6: byte 0xe9 is not UTF-8"):
        decode_environ_file(b"A=1\nB=caf\xe9\n", "/e")
