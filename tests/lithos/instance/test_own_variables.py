"""What an image or a service sets wins over the defaults, for every process in the container."""

import pytest

from manor.host.lithos_files.container import ContainerConfig
from manor.lithos.instance.own_variables import sets_variable
from manor.lithos.instance.plan import environment
from tests.lithos.commands.test_cmd import Terminal
from tests.lithos.commands.test_one_off import ONE_OFF, prepare
from tests.lithos.desired_state import instance
from tests.lithos.instance.test_hooks import hook, printed
from tests.lithos.instance.test_own_ids import WEB
from tests.lithos.machine import BIN, shell
from tests.waiting import wait_until

PASSWD = "root:x:0:0::/root:/bin/sh\napp:x:999:999::/home/app:/bin/sh\n"


@pytest.mark.parametrize("name", ["HOSTNAME", "HOME", "TERM"])
def test_a_service_wins_over_its_image_and_that_over_a_default(name):
    def value(environ, secrets):
        variables = environment(instance(hostname="web", environ=environ), term="xterm", secrets=secrets)
        return dict(variable.split("=", 1) for variable in variables)[name]

    assert value({}, {}) == {"HOSTNAME": "web", "HOME": "/", "TERM": "xterm"}[name]
    assert value({name: "image"}, {}) == "image"
    assert value({name: "image"}, {name: "service"}) == "service"


@pytest.mark.parametrize(
    ("options", "is_set"),
    [
        ({}, False),
        ({"environ": {"HOME": "/home/app"}}, False),
        ({"environ": {"HOME": "/srv"}}, True),
        ({"environ": {"HOME": "/home/app"}, "secret_environ": {"HOME": "encrypted"}}, True),
    ],
)
def test_the_home_directory_of_the_user_is_only_a_default(tmp_path, options, is_set):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text(PASSWD)
    assert sets_variable(ContainerConfig(executable="/app", user_id=999, **options), tmp_path, "HOME") is is_set


@pytest.mark.parametrize(("home", "seen"), [("/srv", "/srv"), ("/root", "/home/app")])
def test_another_user_keeps_only_a_home_that_was_set(machine, home, seen):
    hooks = [hook("echo $HOME", user="app")]
    cmd = prepare(machine, shell("sleep 1000", environ={"HOME": home}, pid_1=True, post_start=hooks))
    (machine.images / "shop/first/etc/passwd").write_text(PASSWD)
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready")
    assert wait_until(lambda: printed(machine), machine.describe) == [seen]
    assert cmd("--user=app", "--in", "shop/web.0", "sh", "-c", "echo $HOME").stdout == f"{seen}\n"
    assert cmd("--user=app", *ONE_OFF, "sh", "-c", "echo $HOME").stdout == f"{seen}\n"


def test_a_terminal_keeps_the_term_that_was_set(machine):
    prepare(machine, shell("sleep 1000", environ={"TERM": "chosen"}))
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready")
    terminal = Terminal(BIN / "lithos_cmd", "--master", machine.config, "--in", "shop/web.0", "sh", "-c", "echo $TERM.")
    terminal.read_until(".")
    assert b"chosen." in terminal.said
    assert terminal.end() == 0
