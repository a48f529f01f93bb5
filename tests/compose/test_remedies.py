"""Each refusal of a Compose file names a remedy, and the file compiles once that is followed."""

import re

import pytest

from manor.config.errors import ConfigError
from manor.lithos.formats.container import Persistent, Readonly, SecretFile
from manor.model.allowances import Allowances
from tests.compose.test_compiler import Compiled

TWO_PORTS = "ports: ['81:81', '82:82']"
MOUNTED = "volumes: ['data:/data']"
PRINTED = "PRINTED"  # stands for the text that the remedy's group has matched


def compile_web(directory, keys, top=""):
    """Compile a project for a new cluster. `keys` are those of `web`, and `top` is what follows that service."""
    (directory / ".env").write_text("PASSWORD=secret\n")
    return Compiled(directory, f"services:\n  db: {{image: x}}\n  web: {{image: x, {keys}}}\n{top}", volumes=[])


def follow(directory, refused, remedy, followed):
    with pytest.raises(ConfigError, match=remedy) as refusal:
        compile_web(directory, *refused)
    printed = "".join(re.search(remedy, str(refusal.value)).groups())
    return compile_web(directory, *(text.replace(PRINTED, printed) for text in followed))


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("refused", "remedy", "followed"),
    [
        ("privileged: true", "so remove it", ""),
        ("volumes: ['/var/run/docker.sock:/socket']", "remove this mount", ""),
        ("pre_start: [{command: [migrate]}]", r"use `x-manor\.(.*)`", "x-manor: {PRINTED: migrate}"),
        ("tmpfs: ['/a:size=big']", "write for example `(.*)`", "tmpfs: ['/a:PRINTED']"),
        ("restart: sometimes", "write `(.*?)`", "restart: PRINTED"),
        ("deploy: {mode: replicated-job}", "or `(.*)`", "deploy: {mode: PRINTED}"),
        ("network_mode: 'container:db'", "write `(.*?)`", "network_mode: PRINTED"),
        ("network_mode: 'container:db'", "or `(.*)NAME`", "network_mode: 'PRINTEDdb'"),
        ("ports: ['10.0.0.1:81:81']", "leave the address out", "ports: ['81:81']"),
        ("x-manor: 1", "write `(.*)`", PRINTED),
        ("x-manor: {routes: a}", "write `(.*)`", "x-manor: {PRINTED}"),
        ("x-manor: {assets: 1}", "as in `(.*)`", "x-manor: {assets: 'PRINTED', domains: [a.test]}"),
        ("x-manor: {autoscale: many}", "such as `(.*)`", "x-manor: {autoscale: PRINTED}"),
        ("x-manor: {domains: ['https://a.test']}", "or `(.*)`", "x-manor: {domains: ['PRINTED']}"),
        ("x-manor: {schedule: '1 2 * * *', domains: [a.test]}", "remove it", "x-manor: {schedule: '1 2 * * *'}"),
        (
            "x-manor: {routes: [{domain: a.test, basic-auth: x}]}",
            "write `(.*)`",
            "x-manor: {routes: [{domain: a.test, PRINTED}]}",
        ),
        (
            f"{TWO_PORTS}, x-manor: {{domains: [a.test]}}",
            "write `(.*)PORT`",
            f"{TWO_PORTS}, x-manor: {{domains: ['PRINTED82']}}",
        ),
        (
            f"{TWO_PORTS}, x-manor: {{routes: [{{domain: a.test}}]}}",
            "add `(.*)`",
            f"{TWO_PORTS}, x-manor: {{routes: [{{domain: a.test, PRINTED: 82}}]}}",
        ),
    ],
)
def test_the_remedy_for_a_key_of_a_service(directory, refused, remedy, followed):
    assert "web" in follow(directory, [refused], remedy, [followed]).native.images


@pytest.mark.parametrize(
    ("refused", "remedy", "followed"),
    [
        ("x-manor: 1", "write `(.*)`", PRINTED),
        ("x-manor: {size: 20g}", "add `(.*)`", "x-manor: {size: 20g, PRINTED}"),
        ("x-manor: {replicated: true, size: 1k}", "for example `(.*)`", "x-manor: {replicated: true, size: PRINTED}"),
        ("external: true", "remove `external`", ""),
    ],
)
def test_the_remedy_for_a_key_of_a_volume(directory, refused, remedy, followed):
    before, after = ([MOUNTED, f"volumes: {{data: {{{keys}}}}}"] for keys in (refused, followed))
    assert list(follow(directory, before, remedy, after).native.volumes) == ["data"]


@pytest.mark.parametrize("setting", ["update: {watch: auto}", "data: [./uploads]"])
def test_a_setting_that_moves_to_the_top_level(directory, setting):
    mount = "volumes: ['./uploads:/uploads']"
    refused, followed = [f"{mount}, x-manor: {{{setting}}}"], [mount, f"x-manor: {{{setting}}}"]
    assert "web" in follow(directory, refused, "to a top-level `x-manor`", followed).native.images


def test_the_remedies_for_a_secret_lead_to_one_that_is_mounted(directory):
    external, unset = (["secrets: [key]", f"secrets: {{key: {{{keys}}}}}"] for keys in ("external: true", "PRINTED: A"))
    with pytest.raises(ConfigError, match=r"variable A, which is not set; set it in \.env"):
        follow(directory, external, "or `(.*)` instead", unset)
    compiled = compile_web(directory, "secrets: [key]", "secrets: {key: {environment: PASSWORD}}")
    assert type(compiled.config("web").volumes["/run/secrets/key"]) is SecretFile


@pytest.mark.parametrize(
    ("options", "mount", "kind"),
    [
        ("{type: nfs, device: ':/export'}", "/mnt/shop/media:/data:ro", Readonly),
        ("{type: none, o: bind, device: /mnt/shop/media}", "/mnt/shop/media:/data", Persistent),
    ],
)
def test_the_path_that_replaces_a_volume_driver_is_the_nodes_own(directory, options, mount, kind):
    with pytest.raises(ConfigError) as refusal:
        compile_web(directory, MOUNTED, f"volumes: {{data: {{driver_opts: {options}}}}}")
    (flag,) = re.findall(r"`manor sandbox allow shop (\S+)", str(refusal.value))
    field = {"--read-path": "readonly_paths", "--write-path": "writable_paths"}[flag]
    allowed = Allowances(**{field: ("/mnt/shop/media",)})
    text = f"services: {{web: {{image: x, volumes: ['{mount}']}}}}"
    assert type(Compiled(directory, text, own_sandbox=True, allowances=allowed).config("web").volumes["/data"]) is kind
