import json

import pytest

from tests.cli.demo.docker import with_debian_13_buildah
from tests.vagga.dockerfiles.project import write_project


@pytest.fixture(params=["installed", pytest.param("debian-13", marks=pytest.mark.targets)])
def build(request, project):
    write_project(project.root)
    project.settings = f"{{ build-secrets: {{ token: {project.root}/token }} }}"
    if request.param == "debian-13":
        project.before = with_debian_13_buildah()

    def build(**step):
        project.config(f"containers: {{ c: {{ setup: [!Dockerfile {json.dumps({'context': 'app'} | step)}] }} }}")
        project.out("_build", "c")
        return project.image("c")

    return build
