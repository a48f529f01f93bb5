"""An image's own file with the name of one of manor's configs."""

import pytest

from manor.delivery.layers import LAYER_FILE, LayerFile
from manor.deployment.assemble.hidden_files import find_hidden_files
from manor.vagga.steps.image_config import GENERATED_MARK
from tests.compose.unbuilt_release import release_with


@pytest.mark.parametrize(
    ("name", "text", "is_hidden"),
    [
        ("image.yaml", "mine", True),
        ("service.yaml", "mine", True),
        ("image.yaml", GENERATED_MARK, False),
        ("other.yaml", "mine", False),
    ],
)
def test_a_file_of_the_image_that_a_config_hides_gets_a_warning(tmp_path, name, text, is_hidden):
    root, base = tmp_path / "web.1/root", tmp_path / "base.1/root"
    for layer in (root, base):
        (layer / "config").mkdir(parents=True)
    (root / LAYER_FILE).write_bytes(bytes(LayerFile(below=("base.1",))))
    (root / "config/service.yaml").write_text("kind: Daemon\nexecutable: /app\n")
    (base / "config" / name).write_text(text)
    release = release_with({"daemons": {"web": {"config": "/config/service.yaml", "image": "i"}}}, root)

    warnings = [finding.message for finding in find_hidden_files(release)]

    message = f"web cannot read its image's /config/{name}, because manor keeps a file of its own there"
    assert warnings == [message] * is_hidden
