"""A deployment says which builder ran, also without --verbose."""

from unittest.mock import Mock

import pytest

from manor.deploy.deployment.assemble.build_images import build_containers
from manor.image_delivery.progress import QuietDisplay

pytestmark = [pytest.mark.system, pytest.mark.slow]


def test_the_last_row_names_the_builder(tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "app/Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\n")
    (tmp_path / "vagga.yaml").write_text("containers: { c: { setup: [!Dockerfile app/Dockerfile] } }")
    display = Mock()
    build_containers(tmp_path, ["c"], QuietDisplay(display), ["_build"])
    display.node.assert_called_with("build", "ready, built with buildah")
