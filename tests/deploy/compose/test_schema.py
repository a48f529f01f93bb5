"""The JSON Schema of `x-manor`."""

import json
import re
import textwrap

import pytest
import yaml
from jsonschema import Draft7Validator

from manor.cli.develop import config
from manor.deploy.compose.extension import compose_schema, keys_of
from manor.model.declaration import Backup
from tests.docs.pages import DOCS

VALIDATOR = Draft7Validator(compose_schema())


def test_the_command_prints_a_valid_schema_without_a_project(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert config.main(["--schema"]) == 0
    printed = json.loads(capsys.readouterr().out)
    Draft7Validator.check_schema(printed)
    assert printed == compose_schema()


def test_the_examples_of_the_manual_are_valid():
    blocks = [block for page in DOCS.rglob("*.md") for block in re.findall(r"(?s)```yaml\n(.*?)```", page.read_text())]
    files = [block for block in blocks if "x-manor" in block and re.search("(?m)^(services|volumes|x-manor):", block)]
    assert len(files) >= 5
    for text in files:
        VALIDATOR.validate(yaml.safe_load(textwrap.dedent(text)))


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("{domains: a.test}", "{domain: a.test}"),
        ("{rebalance: '${SPREAD}'}", "{rebalance: maybe}"),
        ("{autoscale: {min: 1, max: 2, decline-delay: 1m}}", "{autoscale: {min: 1}}"),
        ("{routes: [{domain: a.test, match: exact}]}", "{routes: [{domain: a.test, match: regex}]}"),
        ("{routes: [{domain: a.test, max-body-size: 1M}]}", "{routes: [{path: /}]}"),
    ],
)
def test_mistakes_are_found(right, wrong):
    results = [VALIDATOR.is_valid({"services": {"web": {"x-manor": yaml.safe_load(text)}}}) for text in (right, wrong)]
    assert results == [True, False]


def test_it_has_every_option_of_a_backup():
    options = {"service" if key == "daemon" else key: "$VALUE" for key in keys_of(Backup)}
    VALIDATOR.validate({"volumes": {"data": {"x-manor": {"backup": options}}}})
