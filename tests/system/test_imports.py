"""Imports are most of a short command's time and of a small daemon's memory. These are not needed at the start."""

import pkgutil
import subprocess
import sys

import pytest

import manor.client
import manor.deployment

UNNEEDED = {
    "manor.cli.projects.deploy": "asyncio manor.delivery.push manor.deployment.execute.follow "
    "manor.vagga.image_store.store manor.deployment.plan.planner "
    "concurrent.futures manor.compose.traefik.routers manor.delivery.manifest manor.model.rules.role "
    "manor._aliases manor.lithos.process_config manor.model.health.problems manor.provision.record",
    "manor.lithos.network.name_server": "msgspec",
    "manor.verwalter.ingress.runner": "asyncio prometheus_client ssl yaml",
}


def loaded_by(*modules):
    program = f"import sys, {', '.join(modules)}; print(*sys.modules)"
    return set(subprocess.check_output([sys.executable, "-c", program], text=True).split())


@pytest.mark.parametrize("module", UNNEEDED)
def test_what_is_needed_later_is_imported_later(module):
    assert loaded_by(module) & {module, *UNNEEDED[module].split()} == {module}


def test_no_step_of_a_deployment_imports_the_scheduler():
    packages = (manor.client, manor.deployment)
    steps = [
        found.name for package in packages for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    ]
    loaded = loaded_by("manor.cli.projects.deploy", *steps)
    assert {name for name in loaded if name.startswith("manor.verwalter.")} == {"manor.verwalter.query_check"}
