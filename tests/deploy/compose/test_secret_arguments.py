"""A variable in any command is encrypted, and lithos can put the command together again."""

import pyrage
import pytest
import yaml

from manor.deploy.compose.compiler import compile_release
from manor.deploy.compose.encryption import Encryptor
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.service import Target
from manor.deploy.compose.steps import ImageConfigStep
from manor.lithos.instance.secret_arguments import reveal_arguments, store_arguments
from manor.lithos.validation.secrets import Keys, decrypt_texts

KEY = pyrage.x25519.Identity.generate()


class Compiled:
    def __init__(self, directory, service, backup="dump"):
        (directory / ".env").write_text("PASSWORD=hunter2\nPHRASE='hunter2 hunter3'\nPROGRAM=serve\n")
        (directory / "compose.yaml").write_text(f"""
services:
  db: {{image: db, volumes: ["data:/data"], {service}}}
  web: {{image: web}}
volumes:
  data: {{x-manor: {{backup: {{schedule: "17 2 * * *", command: {backup}}}}}}}
""")
        diagnostics, self._directory = Diagnostics(), directory
        project = load_project(directory, {}, Selection(name="shop"), diagnostics)
        encryptor = Encryptor(role="shop", public_key=str(KEY.to_public()))
        self.native = compile_release(project, Target(encrypt=encryptor.encrypt), diagnostics)
        self.warnings = "\n".join(map(str, diagnostics.warnings))
        assert "hunter" not in "".join(self.native.files("default").values())
        steps = self.native.containers["shop-db"].setup
        self.overrides = [step.options for step in steps if isinstance(step, ImageConfigStep)]

    def secrets(self, service="db"):
        (text,) = self.native.containers[f"shop-{service}"].setup[-1].files.values()
        return yaml.load(text, yaml.BaseLoader).get("secret-arguments", {})

    def run(self, words):
        store_arguments(self._directory, decrypt_texts(self.secrets(), Keys((KEY,), (), "shop")))
        return list(reveal_arguments(self._directory, words))


@pytest.mark.parametrize(
    ("written", "shown", "run"),
    [
        ('[db, -p, "${PASSWORD}"]', ["db", "-p", "<secret:command.2>"], ["db", "-p", "hunter2"]),
        ('"db -p${PASSWORD} $$HOME"', ["db", "<secret:command.1>", "$HOME"], ["db", "-phunter2", "$HOME"]),
        ('"db ${PHRASE}"', ["db", "<secret:command.1>", "<secret:command.2>"], ["db", "hunter2", "hunter3"]),
        ("\"sh -c 'db ${PHRASE}'\"", ["sh", "-c", "<secret:command.2>"], ["sh", "-c", "db hunter2 hunter3"]),
        ('"--pass=${PASSWORD}"', ["<secret:command.0>"], ["--pass=hunter2"]),
        ('"${PASSWORD}", entrypoint: [db]', ["<secret:command.0>"], ["hunter2"]),
        ("db --port 1", ["db", "--port", "1"], ["db", "--port", "1"]),
    ],
)
def test_a_command(tmp_path, written, shown, run):
    compiled = Compiled(tmp_path, f"command: {written}")
    assert compiled.overrides[0]["command"] == shown and compiled.run(shown) == run
    assert "unencrypted" not in compiled.warnings


def test_an_entrypoint_and_a_command_before_the_deployment(tmp_path):
    service = 'entrypoint: "db ${PASSWORD}", command: "run ${PHRASE}", x-manor: {before-deploy: "up -p ${PASSWORD}"}'
    compiled = Compiled(tmp_path, service)
    assert [compiled.run(one["entrypoint"] + one["command"]) for one in compiled.overrides] == [
        ["db", "hunter2", "up", "-p", "hunter2"],
        ["db", "hunter2", "run", "hunter2", "hunter3"],
    ]


@pytest.mark.parametrize(
    ("written", "run"),
    [('"ping ${PASSWORD}"', ["CMD-SHELL", "ping hunter2"]), ('[CMD, ping, "${PASSWORD}"]', ["CMD", "ping", "hunter2"])],
)
def test_a_health_check(tmp_path, written, run):
    compiled = Compiled(tmp_path, f"healthcheck: {{test: {written}}}")
    assert compiled.run(compiled.overrides[0]["health-check"]["test"]) == run


@pytest.mark.parametrize(
    ("written", "run"),
    [
        ('"dump -p${PASSWORD}"', ["dump", "-phunter2"]),
        ('"dump -p${PASSWORD} | gzip"', ["/bin/sh", "-ec", "dump -phunter2 | gzip"]),
        ('[dump, "${PHRASE}"]', ["dump", "hunter2 hunter3"]),
    ],
)
def test_a_backup_command(tmp_path, written, run):
    compiled = Compiled(tmp_path, "", written)
    assert compiled.run(compiled.native.spec.document["role"]["backups"]["data"]["command"]) == run
    assert len(compiled.secrets()) == 1 and compiled.secrets("web") == {}


def test_a_restore_command(tmp_path):
    compiled = Compiled(tmp_path, "", 'dump, restore: "load -p${PASSWORD}"')
    assert compiled.run(compiled.native.spec.document["role"]["backups"]["data"]["restore"]) == ["load", "-phunter2"]


def test_a_program_is_looked_up_in_the_image_so_it_stays_readable(tmp_path):
    compiled = Compiled(tmp_path, 'command: "${PROGRAM} ${PASSWORD}"')
    assert compiled.overrides[0]["command"] == ["serve", "<secret:command.1>"]
    assert "a variable, which is stored unencrypted" in compiled.warnings
