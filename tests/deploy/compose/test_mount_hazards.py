"""A mount that could lose or hide files stops the deployment, and the line that its remedy names settles that."""

import re
import subprocess

import pytest
from msgspec.structs import replace

from manor.host.lithos_files.container import ImagePath, Persistent
from manor.model.allowances import Allowances
from tests.deploy.compose.test_compiler import Compiled, directory  # noqa: F401 (a fixture)

# ruff: noqa: F811

SQLITE = r"printf 'SQLite format 3\0' >"


def compile_service(directory, options, script="", top="", **target):
    subprocess.run(["sh", "-ec", script], check=True)
    (directory / "Dockerfile").write_text("FROM scratch\nCOPY . /app\n")
    return Compiled(directory, f"services: {{web: {{build: ., {options}}}}}\nvolumes: {{named: }}\n{top}", **target)


@pytest.mark.parametrize(
    ("volumes", "script", "cause"),
    [
        (".:/app", "", "a deployment would delete what `web` writes to /app"),
        ("/srv/shop/data:/data", "", "does not allow the host path /srv/shop/data"),
        ("../data:/data", "", "does not allow the host path"),
        ("./data:/data", "mkdir data; touch data/upload; echo data > .gitignore", "because git ignores it"),
        ("./data:/data", "mkdir data; touch data/PG_VERSION", "because it holds a database"),
        ("./shop:/app/shop", f"{SQLITE} shop", "write-ahead log"),
        ("./shop.db:/app/shop.db", "touch shop.db", "write-ahead log"),
        ("./tls.key:/tls.key", "echo key > tls.key", "`web` could not renew it"),
        ("./tls/full.pem:/full.pem", "mkdir tls; echo key > tls/full.pem", "add `:ro`"),
    ],
)
def test_each_setting_that_a_hazard_names_settles_it(directory, volumes, script, cause):
    options = f"volumes: [{volumes}]"
    hazards = compile_service(directory, options, script).hazards
    assert cause in hazards
    settings = re.findall(r"`(x-manor: .*?)`", hazards)
    assert {compile_service(directory, options, top=setting).hazards for setting in settings} == {""}


@pytest.mark.parametrize(
    ("options", "script"),
    [
        ("volumes: ['.:/app:ro']", ""),
        ("volumes: [./missing:/data, ./empty:/more]", "mkdir empty; touch empty/.gitkeep"),
        ("volumes: [./site:/site, ./app.ini:/app.ini]", "mkdir site; touch site/index.html app.ini"),
        ("volumes: ['./shop.db:/shop.db:ro']", f"{SQLITE} shop.db"),
        ("volumes: [./shop.db:/data/shop.db, named:/data]", f"{SQLITE} shop.db"),
        ("volumes: [./bolt.db:/bolt.db]", "echo another format > bolt.db"),
        ("volumes: ['/etc/localtime:/etc/localtime:ro'], environment: {TZ: UTC}", ""),
        ("volumes: [./.env:/app/.env, './tls.key:/tls.key:ro']", "echo A=1 > .env; echo key > tls.key"),
        ("tmpfs: ['/tmp:size=1m,noatime']", ""),
    ],
)
def test_an_ordinary_mount_meets_no_question(directory, options, script):
    assert compile_service(directory, options, script).hazards == ""


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("volumes: ['/etc/localtime:/etc/localtime:ro']", "set `TZ`"),
        ("volumes: ['/etc/timezone:/etc/timezone:ro'], environment: [TZ]", "set `TZ`"),
        ("volumes: ['./data:/data:rshared']", "remove it"),
        ("tmpfs: ['/tmp:noexec']", "remove it"),
        ("volumes: [./Dockerfile:/a], deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}", "add `:ro`"),
    ],
)
def test_an_option_that_cannot_be_obeyed_is_refused(directory, options, remedy):
    assert remedy in compile_service(directory, options).hazards


def test_a_build_context_that_is_declared_as_files_keeps_what_the_service_writes(directory):
    compiled = compile_service(directory, "volumes: [.:/app]", top="x-manor: {files: [.]}")
    config = compiled.config("web")
    assert config.shipped_volumes == (config.volumes["/app"].name,) and compiled.warnings == ""


@pytest.mark.parametrize("around", ["", ".:/app"])
def test_a_key_that_is_declared_as_files_is_writable(directory, around):
    top = f"x-manor: {{files: [./tls.key, {around.partition(':')[0]}]}}"
    compiled = compile_service(directory, f"volumes: [./tls.key:/tls.key, {around}]", "echo key > tls.key", top)
    key = compiled.config("web").volumes["/tls.key"]
    assert key.name.startswith("tls") and key.ship and not key.read_only


def test_a_read_only_build_context_is_read_only_and_has_the_mount_points_inside_it(directory):
    options = "volumes: ['.:/app:ro', named:/app/media, /app/cache, './Dockerfile:/app/a:ro', named:/other]"
    compiled = compile_service(directory, options)
    assert compiled.config("web").volumes["/app"] == ImagePath(path="/app")
    file, *directories = compiled.containers["shop-web"].setup[2:-2]
    assert (file.files, [step.path for step in directories]) == ({"/app/a": ""}, ["/app/cache", "/app/media"])


def test_the_allowance_that_a_hazard_names_mounts_the_nodes_directory(directory):
    options = "volumes: [/srv/shop/data:/data]"
    assert "`manor sandbox allow shop --write-path /srv/shop/data`" in compile_service(directory, options).hazards
    allowances = Allowances(writable_paths=("/srv/shop/data",))
    allowed = compile_service(directory, options, own_sandbox=True, allowances=allowances)
    assert (type(allowed.config("web").volumes["/data"]), allowed.hazards) == (Persistent, "")


def test_a_file_inside_data_is_refused_until_it_is_declared(directory):
    options = "volumes: [./data:/data, './data/app.ini:/app.ini:ro']"
    script = "mkdir -p data; touch data/app.ini"
    assert "do not show it" in compile_service(directory, options, script, "x-manor: {data: [./data]}").hazards
    assert compile_service(directory, options, top="x-manor: {data: [./data], files: [./data/app.ini]}").hazards == ""


def test_a_source_mount_that_the_running_service_lacks_would_delete_its_writes(directory):
    def compile_beside(running):
        return compile_service(directory, "volumes: [.:/app]", top="x-manor: {files: [.]}", running=running)

    without = compile_beside(compile_service(directory, "volumes: [.:/app]").native.spec)
    assert "copy the data into your checkout with `manor cp web:/app/PATH/. ./PATH`" in without.hazards
    volumes = [record.volume for record in without.native.spec.mounts]
    mounted = without.native.spec.map_services(lambda _, record: replace(record, shipped_volumes=volumes))
    assert not compile_beside(mounted).hazards
