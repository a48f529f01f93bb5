"""Imports are most of a short command's time and of a small daemon's memory. These are not needed at the start."""

import subprocess
import sys

import pytest

UNNEEDED = {
    "manor.cli.deploy": "asyncio manor.delivery.push manor.deployment.follow manor.vagga.image_store.store "
    "concurrent.futures manor.compose.traefik.routers manor.delivery.manifest manor.model.rules.role",
    "manor.lithos.network.name_server": "msgspec",
    "manor.verwalter.ingress.runner": "asyncio prometheus_client ssl yaml",
}


@pytest.mark.parametrize("module", UNNEEDED)
def test_what_is_needed_later_is_imported_later(module):
    loaded = subprocess.check_output([sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"], text=True)
    assert set(loaded.split()) & {module, *UNNEEDED[module].split()} == {module}
