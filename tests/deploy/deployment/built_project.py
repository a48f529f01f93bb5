"""Deploy a release that needs no build."""

from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace

from manor.data.volume_operations.project_data import ProjectData
from manor.deploy.deployment.assemble.provenance import Provenance
from manor.deploy.deployment.deploy import deploy
from manor.deploy.deployment.options import DeployOptions
from manor.model.origin import Origin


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
