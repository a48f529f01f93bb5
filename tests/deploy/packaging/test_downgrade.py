"""The package leaves processes files that 1.1.0 can read."""

import subprocess

import pytest

from manor.deploy.packaging.sources import SHARE

pytestmark = pytest.mark.system

KNOWN = '"web-a":\n  image: "web.1"\n  instances: 1\n  variables: {"layer-key": "x"}\n'
NEWER = '  stop-on-error: "boot"\n  first-index: 1\n  keep-layers: 1\n  layer-key: "a.b.c"\n'


@pytest.mark.parametrize(("version", "left"), [("1.1.0+git20270105160057.ffffffff", KNOWN), ("2.0.0", KNOWN + NEWER)])
def test_only_a_downgrade_takes_the_newer_keys_out(tmp_path, version, left):
    (tmp_path / "shop.yaml").write_text(KNOWN + NEWER)
    script = (SHARE / "packaging/control/postrm").read_text().replace("/etc/lithos/processes", str(tmp_path))
    subprocess.run(["sh", "-c", script, "postrm", "upgrade", version], check=True)
    assert (tmp_path / "shop.yaml").read_text() == left
