"""Which tunnels are used again. The command responds to each line with its PID."""

import select
import threading

import pytest

from manor.http import tunnels
from manor.http.client import Client, NoConnection
from tests.waiting import NODE_ERRORS, wait_until

COMMAND = ("sh", "-c", 'while read line; do echo $$; eval "$line"; done')


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(tunnels, "IDLE_S_MAX", 600)


def pid(connection, then=":"):
    connection.settimeout(60)
    connection.sendall(f"{then}\n".encode())
    return int(connection.recv(100))


def next_pid():
    with tunnels.tunnel(COMMAND) as connection:
        return pid(connection)


def test_a_tunnel_serves_one_request_after_another_but_not_two_at_once():
    first = next_pid()
    with tunnels.tunnel(COMMAND) as connection:
        assert pid(connection) == first != next_pid()


def test_one_that_has_failed_was_closed_or_was_idle_is_replaced(monkeypatch):
    with pytest.raises(TimeoutError), tunnels.tunnel(COMMAND) as connection:
        failed = pid(connection)
        raise TimeoutError
    with tunnels.tunnel(COMMAND) as connection:
        closed = pid(connection, then="exit")
        assert select.select([connection], [], [], 60)[0]
    idle = next_pid()
    monkeypatch.setattr(tunnels, "IDLE_S_MAX", 0)
    assert len({failed, closed, idle, next_pid()}) == 4


def test_the_last_words_of_a_failing_ssh_are_the_error(capfd):
    script = r"printf 'Welcome\r\nchannel 0: open failed\r\nstdio forwarding failed\r\n' >&2; exit 255"
    with pytest.raises(NoConnection) as raised:
        Client("127.0.0.1:1", through="node", ssh=("sh", "-c", script)).get("/v1/health")
    assert str(raised.value) == "tunnel to node, port 1: channel 0: open failed; stdio forwarding failed"
    assert capfd.readouterr().err == ""


def test_an_ssh_that_waits_for_the_user_is_heard(capfd):
    agent = Client("127.0.0.1:1", through="node", ssh=("sh", "-c", "echo touch your key >&2; exec cat >/dev/null"))
    with agent.keep_alive():
        printed = wait_until(lambda: capfd.readouterr().err or None, "the message", within_s=60, tolerate=NODE_ERRORS)
    assert printed == "tunnel to node, port 1: touch your key\n"


def test_the_notice_of_a_simultaneous_login_is_not_shown(capfd):
    script = r"printf 'ControlSocket /s already exists, disabling multiplexing\r\nNext\r\n' >&2; exec cat"
    with tunnels.tunnel(("sh", "-c", script)):
        printed = wait_until(lambda: capfd.readouterr().err or None, "the message", within_s=60, tolerate=NODE_ERRORS)
    assert printed == "Next\n"


def test_the_banner_of_a_login_that_works_is_not_shown(capfd):
    script = "echo response; read request; echo 'Authorised use only' >&2; exec cat 2>&-"
    earlier = set(threading.enumerate())
    with tunnels.tunnel(("sh", "-c", script)) as connection, connection.makefile("rb") as responses:
        (relay,) = set(threading.enumerate()) - earlier
        assert responses.readline() == b"response\n"
        connection.sendall(b"request\n")
        relay.join(60)
    assert capfd.readouterr().err == ""
