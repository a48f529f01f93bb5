"""`!Image`: layers are applied by the OCI specification, and the image's config reaches lithos and commands."""

import hashlib
import itertools
import os
from enum import IntEnum

import pytest

from manor.lithos.process_config import read_container
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.layers import walk_files
from manor.vagga.inputs import archives
from manor.vagga.steps.image_config import ALL_STOP_SIGNALS, find_signal, resolve_user
from tests.vagga.oci_images import busybox_layer, layer, write_layout

pytestmark = pytest.mark.system

CONFIG = """\
containers: { c: { setup: [!Image oci:layout] } }
commands: { run: !Command { container: c, run: [$image] } }
"""


def apply(root, *layers):
    root.mkdir()
    for content in layers:
        root.with_suffix(".tar").write_bytes(content)
        archives.unpack(root.with_suffix(".tar"), root, keep_owners=True, whiteouts=True)
    return " ".join(path for path, _ in walk_files(root))


@pytest.mark.parametrize("marker", ["a/.wh..wh..opq", ".wh.a", ".wh..wh..opq"])
def test_a_whiteout_hides_only_lower_layers_wherever_it_stands(tmp_path, marker):
    lower = layer("a/old", "a/b/old", "a/b/c/old", "a/implied/old")
    for number, order in enumerate(itertools.permutations([marker, "a/b/", "a/b/new", "a/implied/new"])):
        assert apply(tmp_path / str(number), lower, layer(*order)) == "a a/b a/b/new a/implied a/implied/new", order


@pytest.mark.parametrize(
    ("lower", "upper", "expected"),
    [
        (["t/keep", "l -> t"], ["l/", "l/new"], "l l/new t t/keep"),
        (["t/keep", "l -> /t"], ["l/", "l/.wh..wh..opq", "l/new"], "l l/new t t/keep"),
        (["t/keep", "l -> t"], ["l/.wh..wh..opq", "l/new"], "l l/new t t/keep"),
        (["t/keep", "l -> t"], ["l/.wh.keep"], "l t t/keep"),
        (["t/keep", "l -> t"], [".wh.l"], "t t/keep"),
        (["d/old"], ["d"], "d"),
        (["f"], ["f/new"], "f f/new"),
        (["f"], ["f", ".wh.f", "f => f"], "f"),
        (["f"], ["/ko-app/", "/ko-app/x", "/y => /ko-app/x", "/.wh.f"], "ko-app ko-app/x y"),
        (["f"], [".wh..wh.plnk/", ".wh..wh.plnk/1.2"], "f"),
    ],
)
def test_a_layer_replaces_what_is_below(tmp_path, lower, upper, expected):
    assert apply(tmp_path / "root", layer(*lower), layer(*upper)) == expected


@pytest.mark.parametrize("name", ["a/.wh.", "a/.wh..", "a/.wh...", "/../x"])
def test_malformed_names_are_refused_and_delete_nothing(tmp_path, name):
    with pytest.raises(PreparationError, match=r"whiteout|archive"):
        apply(tmp_path / "root", layer("a/keep"), layer(name))
    assert (tmp_path / "root/a/keep").exists()


def test_a_corrupt_header_is_not_the_end_of_the_layer(tmp_path):
    with pytest.raises(PreparationError, match="corrupt or truncated: bad checksum"):
        apply(tmp_path / "root", layer("first", "second", "third").replace(b"second", b"SECOND"))


def test_users_and_groups_are_resolved_in_the_image(tmp_path):
    apply(root := tmp_path / "root", busybox_layer())
    assert resolve_user(root, None) == (0, 0, [], "/root")
    assert resolve_user(root, "app") == resolve_user(root, "999") == (999, 998, [101], "/home/app")
    assert resolve_user(root, "app:ssl") == (999, 101, [], "/home/app")
    assert resolve_user(root, "1234") == (1234, 0, [], "/")
    with pytest.raises(PreparationError, match="user `nobody` is not in"):
        resolve_user(root, "nobody")


def test_config_owners_and_modes_are_kept_and_a_changed_layout_is_noticed(project):
    project.settings = "{}"
    project.config(CONFIG)
    files = layer(("data/", b"", 0o2750, 999), ("run/", b"", 0o777, 0), ("tmp/seed", b"s", 0o600, 999))
    script = "echo $(id -u) $(id -G) $PWD $V $(cat /tmp/seed) > out; cat out"
    write_layout(
        project.root / "layout", [busybox_layer(), files],
        Entrypoint=["sh", "-c"], Cmd=[script], Env=["V=3.10", "T=a: @{b}\n#é", "E=", "N=null"], User="app",
        WorkingDir="/data", StopSignal="SIGQUIT", ExposedPorts={"80/tcp": {}, "53/udp": {}}, Volumes={"/data/": {}},
        Healthcheck={"Test": ["CMD-SHELL", "true"], "Interval": 5 * 10**9, "StartPeriod": 900 * 10**9},
    )  # fmt: skip
    assert project.out("run") == "999 998 101 /data 3.10 s\n"
    root = project.image("c")
    assert [(s.st_mode & 0o7777, s.st_uid) for s in map(os.stat, (root / "data", root / "run"))] == [
        (0o2750, 999),
        (0o777, 0),
    ]
    config = read_container(root, "/config/image.yaml").value
    assert (config.executable, config.arguments, config.workdir) == ("/bin/sh", ("-c", script), "/data")
    assert (config.user_id, config.group_id, config.supplementary_groups) == (999, 998, (101,))
    assert [config.environ[name] for name in ("HOME", *"VTEN")] == ["/home/app", "3.10", "a: @{@}{b}\n#é", "", "null"]
    assert (config.stop_signal, list(config.volumes), config.writable_root) == ("QUIT", ["/data"], True)
    assert set(config.exposed_ports) == {(80, "tcp"), (53, "udp")}
    assert (config.health.exec, config.health.interval, config.readiness.deadline) == (
        ("/bin/sh", "-c", "true"),
        5,
        915,
    )

    write_layout(project.root / "layout", [busybox_layer()], Cmd=["sh", "-c", "echo second"])
    assert project.out("run") == "second\n"


def test_an_unusable_image_gets_one_line_and_the_last_one_stays(project):
    project.settings = "{}"
    project.config(CONFIG)
    layout, content = project.root / "layout", layer(("file", b"x" * 9000, 0o644, 0))
    write_layout(layout, [layer("good")])
    project.out("_build", "c")

    def failure():
        result = project.run("-q", "_build", "c")
        assert result.returncode == 121 and (project.image("c") / "good").exists()
        [line] = result.stderr.decode().splitlines()
        return line

    write_layout(layout, [content[:5000]])
    assert "is corrupt: unexpected end of data" in failure()
    write_layout(layout, [content])
    (layout / "blobs/sha256" / hashlib.sha256(content).hexdigest()).write_bytes(content.replace(b"x", b"y"))
    line = failure()
    assert "is corrupt: its content does not match its digest" in line and "Digest did not match" in line
    write_layout(layout, [content], architecture="s390x")
    assert "the image is for linux/s390x" in failure()
    project.config("containers: { c: { setup: [!Image { reference: 'oci:layout', architecture: s390x }] } }")
    project.out("_build", "c")
    assert (project.image("c") / "file").exists()


def test_a_later_step_can_create_the_config_directory(project):
    project.settings = "{}"
    project.config("containers: { c: { setup: [!Image oci:layout, !Sh 'busybox mkdir /config && : > /config/a'] } }")
    write_layout(project.root / "layout", [busybox_layer()], Cmd=["sh"])
    project.out("_build", "c")
    assert sorted(os.listdir(project.image("c") / "config")) == ["a", "image.yaml"]


def test_stop_signals_have_the_numbers_of_linux_on_every_client(monkeypatch):
    with monkeypatch.context() as macos:
        macos.setattr("signal.Signals", IntEnum("Signals", {"SIGTERM": 15, "SIGUSR1": 30}))
        found = [find_signal(text, ALL_STOP_SIGNALS) for text in ("10", "30", "sigpwr", "SIGNONE")]
    assert found == ["USR1", "PWR", "PWR", None]


def test_an_image_may_have_a_file_named_work(project):
    project.settings = "{}"
    project.config(CONFIG)
    write_layout(project.root / "layout", [busybox_layer(), layer(("work", b"mine", 0o644, 0))], Cmd=["cat", "/work"])
    assert project.out("run") == "mine"
    project.config(CONFIG.replace("oci:layout", "oci:layout, !Sh 'true'"))
    assert b"the image has a file `/work`, where a build step gets the project" in project.run("_build", "c").stderr
