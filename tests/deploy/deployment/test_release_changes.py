"""What `manor releases` says that a release of a Compose project has changed."""

import pytest
from msgspec.structs import replace

from manor.deploy.compose.encryption import Encryptor
from manor.deploy.deployment.plan.release_diff import record_new_values
from manor.model.views.changes import describe_return, list_changes
from tests.deploy.compose.unbuilt_release import unbuilt_release

PUBLIC_KEY = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
COMPOSE = """
services:
  web: {{image: app, environment: {{MODE: live, TOKEN: {token}}}, secrets: [password], ports: ["{port}:80"]}}
secrets: {{password: {{file: password}}}}
"""


def build(directory, version, token="first", password="first", port=8000):
    (directory / "password").write_text(password)
    encryptor = Encryptor(role="shop", public_key=PUBLIC_KEY)
    release = unbuilt_release(directory, COMPOSE.format(token=token, port=port), version, encrypt=encryptor.encrypt)
    return release.with_spec(replace(release.spec, encrypted=encryptor.used))


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ({}, ["updated web"]),
        ({"token": "second"}, ["updated web (TOKEN)"]),
        ({"password": "second"}, ["updated web (/run/secrets/password)"]),
        ({"port": 8001}, ["updated web", "reconfigured web (ports)"]),
    ],
)
def test_a_change_is_named_as_in_the_file_and_without_its_value(tmp_path, edit, expected):
    old = build(tmp_path, "v1").spec
    new = record_new_values(build(tmp_path, "v2", **edit), old)
    assert list(map(str, list_changes(old.document, new.document))) == expected
    assert "second" not in str(new.document)


def test_a_return_names_the_addresses_and_services_that_go(tmp_path):
    text = "services: {web: {image: app, expose: [80], x-manor: {domains: [a.example.com%s]}}%s}"
    earlier = unbuilt_release(tmp_path, text % ("", ""), "v1").spec.document
    current = unbuilt_release(tmp_path, text % (", b.example.com", ", api: {image: a, ports: [81:80]}"), "v2").spec
    first, second, third, *_ = describe_return(current.document, earlier)
    assert (first, third) == ("b.example.com is no longer served", "api is removed")
    assert second == "port 81 is no longer served"
    assert describe_return(earlier, earlier) == []
