import socket

from manor.data.rehearsal.services import _has_socket


def test_a_path_of_the_node_with_a_socket_is_recognized(tmp_path, monkeypatch):
    for name in ("plain/files", "run/postgresql"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "plain/file").touch()
    # A container resolves a link in its own root, so it does not lead to the node's socket.
    (tmp_path / "plain/link").symlink_to(tmp_path / "run")
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("run/postgresql/socket")
    paths = ("run", "run/postgresql/socket", "plain", "plain/file", "missing")
    assert [_has_socket(tmp_path / path) for path in paths] == [True, True, False, False, False]
