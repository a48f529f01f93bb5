"""The documentation builds without warnings, and the tutorial's script works."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from pyrage import decrypt, x25519

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_documentation_builds_and_all_its_references_lead_somewhere(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "docs", str(tmp_path)]
    outcome = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert outcome.returncode == 0, outcome.stderr
    assert (tmp_path / "tools/tutorial.html").is_file()


def test_the_tutorials_secrets_are_for_the_machines_of_the_cluster(tmp_path: Path) -> None:
    project, keys = tmp_path / "django", tmp_path / "config/manor/clusters/default/keys"
    for folder in (project / "deploy", project / "database", keys):
        folder.mkdir(parents=True)
    shutil.copy(ROOT / "examples/django/make-secrets", project)
    identities = {name: x25519.Identity.generate() for name in ("site", "database")}
    for name, identity in identities.items():
        (keys / f"{name}.key").write_text(f"# public key: {identity.to_public()}\n{identity}\n")
    subprocess.run(
        [project / "make-secrets"], check=True, env=os.environ | {"XDG_CONFIG_HOME": str(tmp_path / "config")}
    )

    site = yaml.safe_load((project / "deploy/secrets/environ.yaml").read_text())
    database = yaml.safe_load((project / "database/secrets/environ.yaml").read_text())
    password = decrypt(site["DATABASE_PASSWORD"].encode(), [identities["site"]])
    assert len(password) == 32 and len(decrypt(site["SECRET_KEY"].encode(), [identities["site"]])) == 64
    assert decrypt(database["DATABASE_PASSWORD"].encode(), [identities["database"]]) == password
