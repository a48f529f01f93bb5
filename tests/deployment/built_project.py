"""Deploy a release that needs no build."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from manor.delivery.origin import Origin
from manor.deployment.assemble.provenance import Provenance
from manor.deployment.deploy import deploy
from manor.deployment.options import DeployOptions
from manor.volume_operations.project_data import ProjectData


def deploy_built(session, release, **given):
    project = SimpleNamespace(
        names=[release.name],
        compile=lambda *_: None,
        check=lambda *_: (),
        provenance=lambda *_: Provenance(
            directory=Path(), origin=Origin(deployer="tester", deployed_at=0), deployed={}
        ),
        build=lambda *_: [replace(release, compose=None)],  # its images have no programs to check
    )
    options = DeployOptions(**given)
    return deploy(session, project, ProjectData(session, options), options)
