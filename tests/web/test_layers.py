"""The web UI's folders import only lower ones, and its files form no cycle."""

import graphlib
import re
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[2] / "web/src"
LAYERS = ["api", "lib", "components", "pages"]


def test_imports_lead_only_downwards():
    imports = {
        file: [(file.parent / path).resolve() for path in re.findall(r'"(\.[^"]+\.tsx?)"', file.read_text())]
        for layer in LAYERS
        for file in (SOURCE / layer).rglob("*.ts*")
    }
    assert sum(map(len, imports.values())) > 100
    assert [(file, used) for file in imports for used in imports[file] if layer_of(used) > layer_of(file)] == []
    graphlib.TopologicalSorter(imports).prepare()


def layer_of(file):
    return LAYERS.index(file.relative_to(SOURCE).parts[0])
