"""The default sandbox, `extends`, and what is refused before an `own-ids` container starts."""

import os

import pytest

from manor.host.lithos_files.container import DataVolume, Persistent
from manor.lithos import process_config as lithos
from manor.lithos.commands import clean
from manor.lithos.validation import image as image_checks
from manor.lithos.validation.machine_config import read_configured
from manor.lithos.validation.report import check
from tests.lithos.desired_state import errors, instance, limits, settled


@pytest.fixture
def places(tmp_path):
    for name in ("sandboxes", "processes", "images/shop/v1/config"):
        (tmp_path / name).mkdir(parents=True)
    places = lithos.Places.of(lithos.MasterConfig(), tmp_path / "master.yaml")
    places.default_sandbox.write_text(
        lithos.DEFAULT_SANDBOX_TEXT.replace("/var/lib/lithos/containers", f"{tmp_path}/images")
    )
    places.processes_file("shop").write_text("{}")
    return places


def test_roles_without_a_sandbox_file_get_the_default_only_if_it_exists(places, tmp_path):
    places.sandbox_file("own").write_text("allow-users: [1]")
    (tmp_path / "images/new/.objects").mkdir(parents=True)
    (tmp_path / "images/some-image").mkdir()
    assert lithos.active_sandbox_names(places) == ["new", "own", "shop"]
    assert lithos.sandbox_of(places, "shop").value.volumes_dir == "/var/lib/manor/volumes/shop"
    assert not lithos.sandbox_of(places, "own").value.own_ids
    with pytest.raises(lithos.ConfigError, match="sandbox name"):
        lithos.sandbox_of(places, "../shop")
    places.default_sandbox.unlink()
    assert lithos.active_sandbox_names(places) == ["own"]


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [("volumes/@{role}", "volumes", ":4:14: "), ("secrets: true", "secrets: false", "all roles share this key")],
)
def test_a_default_sandbox_that_shares_data_is_refused(places, old, new, error):
    places.processes_file("shop").unlink()
    places.default_sandbox.write_text(places.default_sandbox.read_text().replace(old, new))
    assert any(error in line for line in check(places, None, print).errors)


def test_only_role_bound_sandboxes_may_share_the_key(places):
    places.sandbox_file("copy").write_text(places.default_sandbox.read_text())
    places.sandbox_file("unbound").write_text(f"secrets-private-key: {lithos.DEFAULT_SANDBOX_KEY}")
    assert [name for name, one in read_configured(places).sandboxes.items() if one.all_errors] == ["unbound"]


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"writable_root": True}, "`own-ids: true`"),
        ({"volumes": {"/d": DataVolume(name="d")}}, "`volumes-dir`"),
        ({"volumes": {"/d": Persistent(path="/srv")}}, "`writable-paths: { /srv: HOST_DIRECTORY }`"),
        ({"pids_limit": 5000}, "`pids-limit: 5000`"),
        ({"add_capabilities": ("net_admin",)}, "`capabilities: [NET_ADMIN]`"),
        ({"memory_limit": 101}, "`memory-limit: 101`"),
        ({"supplementary_groups": (5, 500)}, "group id 500 is not allowed"),
    ],
)
def test_what_exceeds_the_sandbox_is_refused_with_the_remedy(options, line):
    (error,) = errors(settled(sandbox=limits(memory_limit=100), **options)[1])
    assert line in error


def test_an_old_kernel_and_a_foreign_architecture_are_named(tmp_path, monkeypatch):
    (tmp_path / "start").write_text("#! /sh -e\n")
    (tmp_path / "start").chmod(0o755)
    (tmp_path / "sh").write_bytes(b"\x7fELF\2\2" + bytes(12) + b"\0\x16")
    monkeypatch.setattr("tests.lithos.desired_state.IMAGE", tmp_path)
    monkeypatch.setattr(image_checks, "kernel_version", lambda: (5, 15))
    web = instance(sandbox=limits(own_ids=True), executable="/start")
    assert errors(list(image_checks.image_findings(web, starting=False))) == [
        "`own-ids` needs Linux 5.19 or later and this is 5.15; upgrade the kernel",
        f"the image is for s390x and this machine is {os.uname().machine}; use an image built for it",
    ]


def test_extends_merges_mappings_and_replaces_the_rest(tmp_path):
    (tmp_path / "image.yaml").write_text(
        "executable: /db\narguments: [a, b]\nenviron: {A: 1, B: 1}\nhealth: {tcp: 1}\nuser-id: 1\n"
        "expose: [5432, 53/udp]\nvolumes: {/data: !Volume {}}"
    )
    (tmp_path / "db.yaml").write_text(
        "extends: /image.yaml\narguments: [c]\nenviron: {B: 2}\nhealth: null\nuser_id: 2\n"
        "volumes: {/data: !Volume {name: pg}}"
    )
    document = lithos.read_container(tmp_path, "/db.yaml")
    db = document.value
    assert (db.executable, db.arguments, db.environ, db.health, db.user_id) == (
        "/db",
        ("c",),
        {"A": "1", "B": "2"},
        None,
        2,
    )
    assert (db.named_volumes, db.exposed_ports) == (("pg",), ((53, "udp"), (5432, "tcp")))
    assert str(document.at("environ", "A")) == "/image.yaml:3:14"
    assert lithos.load_container_file(tmp_path / "db.yaml").value == db
    (tmp_path / "image.yaml").write_text("extends: db.yaml")
    with pytest.raises(lithos.ConfigError, match=r"db.yaml:1:10: .*forms a cycle"):
        lithos.read_container(tmp_path, "/db.yaml")


def test_a_literal_at_brace_can_be_written():
    web = instance(arguments=("HEAD@{@}{1}", "me@@{lithos:name}"), environ={"A": "@{@}{lithos:pid}"})
    assert (web.arguments, web.environ) == (("HEAD@{1}", "me@shop/web.0"), (("A", "@{lithos:pid}"),))


@pytest.mark.system
@pytest.mark.parametrize(
    ("text", "error"),
    [(None, "No such file"), ('{\n  "a": ?}', "profile.json:2:8: "), ('{"defaultAction": "ALLOW"}', "`ALLOW` is no")],
)
def test_lithos_check_refuses_a_bad_seccomp_profile(places, tmp_path, text, error):
    if text is not None:
        (tmp_path / "profile.json").write_text(text)
    places.sandbox_file("shop").write_text(f"own-ids: true\nseccomp-profile: {tmp_path}/profile.json")
    (line,) = check(places, None, print).sandboxes["shop"]
    assert "shop.yaml:2:18: " in line and error in line


def test_cleaning_does_not_take_a_roles_image_directory_for_an_image(tmp_path, capsys):
    for name in ("sandboxes", "processes", "images/old.1", "images/shop/.objects", "images/shop/web.1"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "master.yaml").write_text(f"runtime-dir: {tmp_path}/run\nlog-dir: {tmp_path}/log\n")
    (tmp_path / "sandboxes/old.yaml").write_text(f"image-dir: {tmp_path}/images\nused-images-list: /dev/null\n")
    (tmp_path / "processes/old.yaml").write_text("{}")
    assert clean.run(clean.parse_options([f"--config={tmp_path}/master.yaml", "--unused"])) == 0
    assert capsys.readouterr().out == f'"{tmp_path}/images/old.1"\n'
