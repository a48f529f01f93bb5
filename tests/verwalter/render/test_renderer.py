"""`verwalter-render`: templates, commands, failures and protection against hostile schedules."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from manor.verwalter.render import limits as limits_module
from manor.verwalter.render.commands import Copy, Task
from manor.verwalter.render.limits import Limits, is_below
from manor.verwalter.render.renderer import main
from tests.waiting import wait_until


class Machine:
    """An `/etc/verwalter` with one template directory, `app/v1`."""

    def __init__(self, place: Path, capture: pytest.CaptureFixture[str]) -> None:
        self.etc, self.out, self._capture = place / "etc", place / "out", capture
        self.templates = self.etc / "templates/app/v1"
        self.templates.mkdir(parents=True)
        (self.etc / "sandbox").mkdir()
        self.out.mkdir()
        self.template("t.j2", "{{ text | default('content') }}")

    def template(self, name: str, text: str) -> Path:
        path = self.templates / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def commands(self, *commands: str, templates: str = "{t: t.j2}", name: str = "a.render.yaml") -> Path:
        lines = "".join(f"- {command}\n" for command in commands)
        return self.template(name, f"templates: {templates}\ncommands:\n{lines}")

    def limit(self, text: str, name: str = "limits.yaml") -> Path:
        path = self.etc / "sandbox" / name
        path.write_text(text)
        return path

    def render(self, *options: str, **variables: Any) -> tuple[int, str]:
        """Exit status, and everything that was printed."""
        given = {"role": "app", "template": "app/v1", "node": "alpha", **variables}
        status = main([json.dumps(given), "--config-dir", str(self.etc), *options])
        said = self._capture.readouterr()
        return status, said.out + said.err

    @property
    def files(self) -> dict[str, str]:
        return {path.name: path.read_text() for path in sorted(self.out.iterdir())}


@pytest.fixture
def machine(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Machine:
    return Machine(tmp_path, capfd)


def copy(machine: Machine, name: str = "a", more: str = "") -> str:
    return f'!Copy {{src: "{{{{ files.t }}}}", dest: {machine.out}/{name}{more}}}'


def test_rendered_files_and_what_commands_print_are_shown_in_order(machine: Machine) -> None:
    machine.commands(copy(machine), "!Cmd [echo, 'hello {{ node }}']", "!Sh 'echo in $PWD as $VERWALTER_ROLE'")
    status, said = machine.render(text="a b")
    assert status == 0
    assert machine.files == {"a": "a b"}
    order = [
        said.index(text) for text in ("+++ t.j2\na b", "Copy", "\nhello alpha\n", f"\nin {machine.templates} as app\n")
    ]
    assert order == sorted(order)


def test_unknown_names_are_found_before_anything_runs(machine: Machine) -> None:
    file = machine.commands(f"!Cmd [touch, {machine.out}/ran]", '!Cmd [echo, "{{ nope }}"]')
    status, said = machine.render()
    assert (status, machine.files) == (10, {})
    assert f"{file}:4:3: " in said
    assert "nope" in said
    machine.commands(f"!Cmd [touch, {machine.out}/ran]")
    machine.template("t.j2", "one\n{{ two }}\n")
    status, said = machine.render()
    assert (status, machine.files) == (10, {})
    assert "t.j2:2:1: 'two' is undefined" in said


def test_checking_prints_and_changes_nothing(machine: Machine) -> None:
    machine.commands(copy(machine), f"!Cmd [touch, {machine.out}/ran]")
    status, said = machine.render("-C", str(machine.templates), template=None)
    assert (status, machine.files) == (0, {})
    assert "+++ t.j2\ncontent" in said
    assert "touch" in said


@pytest.mark.parametrize(
    ("variables", "status", "told"),
    [
        ({"role": None}, 3, "`role`"),
        ({"role": "../x"}, 3, "bad role name"),
        ({"template": None}, 4, "no `template`"),
        ({"template": "../../etc"}, 4, "not safe"),
        ({"template": "/etc"}, 4, "not safe"),
        ({"template": "app/v2"}, 10, "no such template directory"),
    ],
)
def test_each_trouble_has_its_status(machine: Machine, variables: dict[str, Any], status: int, told: str) -> None:
    machine.commands("!Cmd [echo, ran]")
    found, said = machine.render(**variables)
    assert found == status
    assert told in said
    assert "ran" not in said


def test_a_failing_command_ends_the_role(machine: Machine) -> None:
    machine.commands("!Cmd ['false']", f"!Cmd [touch, {machine.out}/ran]")
    status, said = machine.render()
    assert (status, machine.files) == (20, {})
    assert "`false`: exit status 1" in said


def test_secrets_are_in_their_file_and_nowhere_else(machine: Machine) -> None:
    machine.template("t.secret.j2", "hidden {{ text }}")
    machine.commands(copy(machine, more=", mode: 0600"), templates="{t: t.secret.j2}")
    status, said = machine.render(text="treasure")
    assert status == 0
    assert machine.files == {"a": "hidden treasure"}
    assert "treasure" not in said
    assert "15 bytes" in said


def test_who_works_with_a_rendered_file_cannot_have_root_copy_another(machine: Machine) -> None:
    """With `run-as` the directory was that user's, and `!Copy` followed a link that he put in the file's place."""
    machine.limit("run-as: nobody")
    secret = machine.out.parent / "secret"
    secret.write_text("of root")
    edit = f"!Sh 'test $(id -un) = nobody; echo more >> {{{{ files.t }}}}; ln -sf {secret} {{{{ files.t }}}} || true'"
    machine.commands(edit, copy(machine))
    assert machine.render()[0] == 0
    assert machine.files == {"a": "contentmore\n"}


# Commands.


@pytest.mark.parametrize(
    ("option", "mode"),
    [("", 0o644), (", mode: 0600", 0o600), (", mode: 755", 0o755), (', mode: "0640"', 0o640), (", mode: 0o755", 0o755)],
)
def test_copy_sets_the_mode_and_digits_are_octal(machine: Machine, option: str, mode: int) -> None:
    machine.commands(copy(machine, more=option))
    assert machine.render()[0] == 0
    assert (machine.out / "a").stat().st_mode & 0o7777 == mode


def test_copy_leaves_what_is_equal_and_replaces_a_link_itself(machine: Machine) -> None:
    machine.commands(copy(machine))
    machine.render()
    inode = (machine.out / "a").stat().st_ino
    machine.render()
    assert (machine.out / "a").stat().st_ino == inode
    precious = machine.etc / "precious"
    precious.write_text("precious")
    (machine.out / "a").unlink()
    (machine.out / "a").symlink_to(precious)
    assert machine.render()[0] == 0
    assert precious.read_text() == "precious"
    assert machine.files == {"a": "content"}


@pytest.fixture
def in_memory() -> Iterator[Path]:
    """Where writing through to the disk costs nothing."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        yield Path(name)


@pytest.mark.system
@pytest.mark.slow
def test_copy_killed_at_any_step_leaves_the_old_or_the_new_file(in_memory: Path) -> None:
    old, new = b"old" * 50_000, b"new" * 60_000
    source, dest = in_memory / "source", in_memory / "place/dest"
    dest.parent.mkdir()
    source.write_bytes(new)
    task = Task(role="app", deployment="d", names={}, directory=in_memory, dry_run=False, output=2, timeout_s=1.0,
                limits=Limits(), before={})  # fmt: skip
    command = Copy(src=str(source), dest=str(dest))
    seen, step, killed = set(), 0, True
    while killed:
        dest.write_bytes(old)
        dest.chmod(0o644)
        killed = killed_at_step(step, lambda: command.execute(task))
        content = dest.read_bytes()
        assert content in (old, new), f"mixed after step {step}"
        seen.add(content)
        step += 1
    assert seen == {old, new}
    assert step > 20  # so many calls and returns there are in one copy


def killed_at_step(step: int, action: Callable[[], None]) -> bool:
    """Run it in a child that kills itself at this call or return of a function; whether it came so far."""
    child = os.fork()
    if child == 0:
        left = step

        def count(_frame: FrameType, _event: str, _argument: object) -> None:
            nonlocal left
            left -= 1
            if left < 0:
                os.kill(os.getpid(), signal.SIGKILL)

        try:
            sys.setprofile(count)
            action()
        finally:
            sys.setprofile(None)
            os._exit(0)
    return os.WTERMSIG(os.waitpid(child, 0)[1]) == signal.SIGKILL


def test_split_text_writes_all_sections_or_none(machine: Machine) -> None:
    machine.commands(
        '!SplitText {section: "^# (.*)$", validate: "[a-z]+", src: "{{ files.t }}", '
        f'dest: "{machine.out}/(*).conf"}}'
    )
    (machine.out / "stale.conf").write_text("x")
    (machine.out / "other.txt").write_text("x")
    sections = "".join(f"# {name}\nof {name}\n" for name in ("one", "two", "BAD", "four"))
    status, said = machine.render(text=sections)
    assert status == 20
    assert "BAD" in said
    assert list(machine.files) == ["other.txt", "stale.conf"]
    assert machine.render(text=sections.replace("BAD", "three"))[0] == 0
    assert list(machine.files) == ["four.conf", "one.conf", "other.txt", "three.conf", "two.conf"]
    assert machine.files["two.conf"] == "# two\nof two\n"


def test_a_condition_runs_its_commands_only_if_the_directory_changed(machine: Machine, tmp_path: Path) -> None:
    condition = f"!Condition {{dirs-changed: [{machine.out}], commands: [!Sh 'echo x >> {tmp_path}/ran']}}"
    machine.commands(copy(machine), condition)
    for text, runs in (("one", 1), ("one", 1), ("two", 2)):
        assert machine.render(text=text)[0] == 0
        assert (tmp_path / "ran").read_text() == "x\n" * runs


# Limits.


@pytest.mark.parametrize(
    ("command", "told"),
    [
        ("!Cmd [reboot, now]", "`reboot` is not in `allow-commands` below sandbox/; allowed: `touch`"),
        ("!RootCommand [reboot]", "`reboot` is not in `allow-commands`"),
        ('!Cmd ["{{ role }}"]', "`app` is not in `allow-commands`"),
        ("!Sh touch x", "`sh` is not in `allow-commands`"),
        ("!Condition {dirs-changed: [/etc], commands: [!Sh touch x]}", "`sh` is not in `allow-commands`"),
        ("!Copy {src: x, dest: /etc/passwd}", "/etc/passwd is not in `allow-paths` below sandbox/; allowed: `/srv/*`"),
        ("!Copy {src: x, dest: /srv/x/../../etc/passwd}", "without `..`"),
        ("!Copy {src: x, dest: relative/x}", "not an absolute file path"),
    ],
)
def test_what_is_not_allowed_is_refused_before_the_first_command(machine: Machine, command: str, told: str) -> None:
    machine.limit("allow-commands: [touch]\nallow-paths: [/srv/*]")
    file = machine.commands(f"!Cmd [touch, {machine.out}/first]", command)
    status, said = machine.render()
    assert (status, machine.files) == (20, {})
    assert f"{file}:4:3: " in said
    assert told in said


@pytest.mark.parametrize(
    ("path", "pattern", "expected"),
    [
        ("/srv/a", "/srv/*", True),
        ("/srv/a/b/c", "/srv/*", True),
        ("/srv", "/srv/*", False),
        ("/srv/.a", "/srv/*", False),
        ("/srvx/a", "/srv", False),
        ("/srv/x/y/z.conf", "/srv/**/*.conf", True),
        ("/srv/x/y/z.txt", "/srv/**/*.conf", False),
    ],
)
def test_patterns_of_paths(path: str, pattern: str, expected: bool) -> None:
    assert is_below(Path(path).parts, Path(pattern).parts) is expected


@pytest.mark.parametrize(
    ("text", "told"), [("allow-comands: [a]", "`allow-commands`"), ("allow-paths: [relative]", "relative")]
)
def test_bad_limits_are_status_3(machine: Machine, text: str, told: str) -> None:
    path = machine.limit(text)
    machine.commands(f"!Cmd [touch, {machine.out}/ran]")
    status, said = machine.render()
    assert (status, machine.files) == (3, {})
    assert f"{path}:1:" in said
    assert told in said


def test_who_became_root_by_sudo_is_bound_by_roots_own_files(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A directory that root had created for somebody else's logs used to pass for a configuration of root's."""
    trusted = tmp_path / "trusted"
    monkeypatch.setattr(limits_module, "TRUSTED", trusted)
    monkeypatch.setenv("SUDO_UID", "1000")
    machine.commands(f"!Cmd [touch, {machine.out}/ran]")
    assert machine.render()[0] == 3, "there is no trusted configuration"
    (trusted / "sandbox").mkdir(parents=True)
    (trusted / "templates/app/v1").mkdir(parents=True)
    (trusted / "sandbox/limits.yaml").write_text("allow-commands: []\n")
    (trusted / "templates/app/v1/a.render.yaml").write_text(f"commands: [!Cmd [touch, {machine.out}/ran]]\n")
    status, said = machine.render()
    assert status == 20
    assert "allow-commands" in said
    (trusted / "sandbox/limits.yaml").unlink()
    assert machine.render()[0] == 0
    for path in (trusted / "sandbox", trusted / "templates"):
        path.chmod(0o777)
        assert machine.render()[0] == 3
        path.chmod(0o755)
        os.chown(path, 1000, 1000)
        assert machine.render()[0] == 3
        os.chown(path, 0, 0)
    assert machine.render()[0] == 0


def test_told_to_end_it_takes_its_private_files_and_its_command_along(machine: Machine, tmp_path: Path) -> None:
    machine.commands("!Sh 'echo $$ > pid; exec sleep 300'")
    private = tmp_path / "private"
    private.mkdir()
    words = [sys.executable, "-m", "manor.verwalter.render.renderer", "--config-dir", str(machine.etc)]
    variables = json.dumps({"role": "app", "template": "app/v1"})
    renderer = subprocess.Popen(
        [*words, variables], env={**os.environ, "TMPDIR": str(private)}, stdout=subprocess.DEVNULL
    )
    pid = machine.templates / "pid"
    wait_until(lambda: pid.read_text().strip(), tolerate=FileNotFoundError)
    renderer.terminate()
    assert renderer.wait(60) != 0
    assert list(private.iterdir()) == []
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid.read_text()), 0)


def test_a_preview_gets_the_schedule_without_its_state_as_a_node_does(machine, tmp_path):
    machine.template("t.j2", "{{ full_schedule | sort | join(' ') }}")
    machine.commands(copy(machine))
    (tmp_path / "schedule.json").write_text(json.dumps({"data": {"nodes": {}, "roles": {}, "state": {}}}))
    assert machine.render("--schedule", str(tmp_path / "schedule.json"))[0] == 0
    assert machine.files == {"a": "nodes roles"}


@pytest.mark.parametrize("arguments", [["@/nonexistent"], ["@/"], ["{}", "--schedule", "/nonexistent"]])
def test_an_unreadable_input_file_is_one_line(arguments, capsys):
    assert main(arguments) == 3
    assert capsys.readouterr().err.startswith("verwalter-render: cannot read /")


@pytest.mark.parametrize("made_by_a_command", [False, True])
def test_a_symlink_does_not_lead_out_of_allow_paths(machine, tmp_path, made_by_a_command):
    outside = tmp_path / "outside"
    outside.mkdir()
    machine.limit(f"allow-paths: [{machine.out}]")
    if made_by_a_command:
        machine.commands(f"!Cmd [ln, -s, {outside}, {machine.out}/link]", copy(machine, "link/new/a"))
    else:
        (machine.out / "link").symlink_to(outside)
        machine.commands(copy(machine, "link/new/a"))
    status, said = machine.render()
    assert status != 0 and f"leads through a symlink to {outside}/new/a" in said
    assert list(outside.iterdir()) == []


@pytest.mark.parametrize("allowed", ["link", "link/*.conf", "link/a.conf"])
def test_an_allowed_path_may_itself_contain_a_symlink(machine, tmp_path, allowed):
    (tmp_path / "link").symlink_to(machine.out)
    assert Limits(allow_paths=(f"{tmp_path}/{allowed}",)).path_refusal(f"{tmp_path}/link/a.conf") is None


def test_the_escape_for_a_literal_reference(machine):
    machine.template("t.j2", "{{ daemons.web.variables.x }}")
    machine.commands(copy(machine))
    machine.render(daemons={"web": {"variables": {"x": "@{@}{db/main} me@@{db/main}"}}})
    assert machine.files == {"a": "@{db/main} me@127.0.0.1"}


def test_the_resident_renderer_cleans_up_and_exits_quietly_after_its_daemon_was_killed(tmp_path):
    gone = subprocess.Popen(["true"])
    gone.wait()
    abandoned, in_use = (tmp_path / f"verwalter-render.{pid}.x" for pid in (gone.pid, os.getpid()))
    abandoned.mkdir()
    in_use.mkdir()
    daemon, renderer = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with renderer:
        renderer.send(b"a response that is never read")
        daemon.close()
        words = [sys.executable, "-m", "manor.verwalter.render.renderer", "--resident"]
        done = subprocess.run(words, stdin=renderer, env=os.environ | {"TMPDIR": str(tmp_path)}, capture_output=True)
    assert (done.returncode, done.stderr, list(tmp_path.iterdir())) == (0, b"", [in_use])
