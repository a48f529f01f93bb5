"""A project at a documented limit compiles to files that the tools accept; one above it is refused at its position."""

import json

import pyrage
import pytest

from manor.config.errors import ConfigError
from manor.lithos.process_config import is_process_name
from manor.verwalter.scheduler.services import service_map
from tests.deploy.compose.test_compiler import Compiled
from tests.deploy.compose.test_compiler import directory as directory
from tests.verwalter.scheduler.inputs import input_of

BUILD = {"build": "."}


def services(_directory, count):
    return {"services": {f"s{number}": BUILD | {"expose": [80]} for number in range(count)}}


def ports(_directory, count):
    return {"services": {"a": BUILD | {"expose": ["1-100"]}, "b": BUILD | {"expose": [f"101-{count}"]}}}


def domains(_directory, count):
    names = [f"d{number}.test" for number in range(count)]
    return {"services": {"web": BUILD | {"expose": [80], "x-manor": {"domains": names}}}}


def name(_directory, length):
    return {"services": {"s" * length: BUILD}}


def migrated_name(_directory, length):
    return {"services": {"s" * length: BUILD | {"x-manor": {"before-deploy": "true"}}}}


def secret(directory, size, count=1):
    (directory / "secret").write_bytes(b"x" * size)
    secrets = {f"s{number}": {"file": "secret"} for number in range(count)}
    return {"services": {"web": BUILD | {"secrets": list(secrets)}}, "secrets": secrets}


def largest_secrets(directory, count):
    return secret(directory, 256 * 1024, count)


def groups(_directory, count):
    return {"services": {"web": BUILD | {"group_add": list(range(1000, 1000 + count))}}}


def compile_at(directory, make_project, size):
    recipient = pyrage.x25519.Identity.generate().to_public()

    def encrypt(_name, content):
        return pyrage.encrypt(content, [recipient], armored=True).decode()

    return Compiled(directory, json.dumps(make_project(directory, size), indent=1), encrypt=encrypt)


@pytest.mark.parametrize(
    ("make_project", "limit", "stated"),
    [
        (services, 200, "200"),
        (ports, 256, "256"),
        (domains, 256, "256"),
        (name, 62, "62"),
        (migrated_name, 48, "48"),
        (secret, 256 * 1024, "256 KiB"),
        (largest_secrets, 2, "secrets and configs"),
        (groups, 62, "62"),
    ],
)
def test_a_limit(directory, make_project, limit, stated):
    compiled = compile_at(directory, make_project, limit)
    daemons = compiled.role["daemons"]
    first = next(iter(daemons))
    assert compiled.config(first).executable
    assert is_process_name(f"{first}-a")
    assert "errors" not in service_map({"roles": {"shop": {"services": daemons}}}, input_of({"now": 0}))
    with pytest.raises(ConfigError, match=rf"compose.yaml:\d+:\d+: .*{stated}"):
        compile_at(directory, make_project, limit + 1)
