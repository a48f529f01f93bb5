"""Imports are most of a short command's time and of a small daemon's memory. These are not needed at the start."""

import os
import pkgutil
import subprocess
import sys
from importlib import import_module

import pytest

import manor.deploy.client
import manor.deploy.deployment
from manor.vagga import standby

UNNEEDED = {
    "manor.cli.projects.deploy": "asyncio manor.deploy.client.push manor.deploy.deployment.execute.follow "
    "manor.vagga.image_store.store manor.deploy.deployment.plan.planner "
    "manor.deploy.deployment.execute.plan_steps manor.deploy.deployment.assemble.native_project "
    "manor.deploy.client.conditions.services "
    "concurrent.futures manor.deploy.compose.traefik.routers manor.image_delivery.manifest manor.model.rules.role "
    "manor.lithos.process_config manor.model.health.problems manor.deploy.provision.record "
    "difflib zoneinfo croniter aiohttp jinja2",
    "manor.deploy.deployment.assemble.compose_project": "manor.host.databases.engines",
    "manor.lithos.network.name_server": "msgspec",
    "manor.ingress.runner": "asyncio dataclasses prometheus_client ssl yaml",
    "manor.verwalter.scheduler.roles.round": "asyncio croniter ssl",
    "manor.verwalter.service": "cryptography jinja2 prometheus_client.exposition manor.host.databases statistics",
    "manor.lithos.commands.tree": "asyncio ssl",
    "manor.lithos.master.lifecycle": "email http.client tempfile",
    "manor.host.kernel.prometheus": "http.server ssl",
}
DECODED_BY_DEPLOY = (
    "deploy.compose.spec",
    "host.lithos_files.container",
    "model.reports",
    "model.responses",
    "model.role_state",
)


def loaded_by(*modules):
    program = f"import sys; import {', '.join(modules)}; print(*sys.modules)"
    return set(subprocess.check_output([sys.executable, "-c", program], text=True).split())


@pytest.mark.parametrize("module", UNNEEDED)
def test_what_is_needed_later_is_imported_later(module):
    assert loaded_by(module) & {module, *UNNEEDED[module].split()} == {module}


def test_the_ingress_imports_msgspec_without_its_optional_dependencies():
    command = [sys.executable, "-X", "importtime", "-m", "manor.ingress.runner"]
    imported = subprocess.run(command, capture_output=True, text=True).stderr.split()  # it exits for lack of arguments
    assert {"manor.ingress.metrics", "inspect"} & set(imported) == {"manor.ingress.metrics"}


@pytest.mark.parametrize("module", DECODED_BY_DEPLOY)
def test_the_largest_modules_of_structs_do_not_postpone_their_annotations(module):
    """msgspec would compile each field's annotation from its text, in every command."""
    assert "annotations" not in vars(import_module(f"manor.{module}"))


def test_a_deployment_and_its_vagga_process_import_the_same_modules_only_once():
    client = loaded_by("manor.cli.projects.deploy", "manor.deploy.deployment.assemble.compose_project")
    vagga = loaded_by("manor.vagga.standby", "manor.vagga.entry", *standby.BUILD_MODULES)
    shared = loaded_by("manor.vagga.standby", *standby.SHARED_MODULES)
    assert shared <= client & vagga
    assert len(client & vagga - shared) <= 15


def test_the_vagga_process_starts_with_the_imports_of_its_caller_but_not_its_descriptors(tmp_path):
    program = """if True:
        import os, sys
        from manor.vagga import standby
        reader, writer = os.pipe()
        os.close(0)
        print("unflushed", end=" ")
        with standby.standing_by():
            os.close(writer)
            assert os.read(reader, 1) == b""
            process = standby.run_in_standby(".", ["_build", "app"])
        print(repr(process.stdout.read()), process.wait(), process.stderr.read())
    """
    (tmp_path / "vagga.yaml").write_text("containers: {}")
    command = [sys.executable, "-X", "importtime", "-c", program]
    environ = os.environ | {"PYTHONUNBUFFERED": ""}
    output = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=120).stdout
    assert output.startswith("unflushed '' 12")
    assert "`app`" in output
    imported = set(output.split())
    assert "manor.vagga.entry" in imported
    assert not {"msgspec", "yaml"} & imported


def test_no_step_of_a_deployment_imports_the_scheduler():
    packages = (manor.deploy.client, manor.deploy.deployment)
    steps = [
        found.name for package in packages for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    ]
    loaded = loaded_by("manor.cli.projects.deploy", *steps)
    assert {name for name in loaded if name.startswith("manor.verwalter.")} == {"manor.verwalter.query_check"}
