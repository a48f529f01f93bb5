"""`manor doctor` on a node whose shell prints a greeting."""

import socket
from types import SimpleNamespace

from manor.cli.doctor import cluster
from manor.deploy.provision.remote import THIS_MACHINE, Remote


def test_a_greeting_is_no_closed_port(tmp_path, monkeypatch):
    (tmp_path / "bashrc").write_text("echo Welcome to your server\n")
    monkeypatch.setenv("BASH_ENV", str(tmp_path / "bashrc"))
    monkeypatch.setattr("manor.deploy.provision.remote.as_root", lambda words: words)
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        monkeypatch.setattr(cluster, "PORTS", {listening.getsockname()[1]: "cantal", port: "verwalter"})
        (finding,) = cluster.check_connectivity(Remote(THIS_MACHINE), [SimpleNamespace(login="b", address="127.0.0.1")])
    assert f"cannot reach verwalter at 127.0.0.1:{port}" in repr(finding)
