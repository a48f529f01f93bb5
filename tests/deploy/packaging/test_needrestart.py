"""What needrestart runs instead of restarting manor's units."""

import os
import subprocess

import pytest

from manor.deploy.packaging.sources import SHARE
from manor.host.kernel.pending_reboot import is_reboot_pending

HOOKS = SHARE / "packaging/root/etc/needrestart/restart.d"


def test_each_hook_is_executable_and_named_after_a_unit():
    """needrestart ignores any other file."""
    units = os.listdir(SHARE / "packaging/root/lib/systemd/system")
    assert {hook.name in units and os.access(hook, os.X_OK) for hook in HOOKS.iterdir()} == {True}


@pytest.mark.system
@pytest.mark.parametrize("daemon", ["mon", "osd"])
def test_a_ceph_daemon_asks_for_a_reboot_but_not_an_automatic_one(tmp_path, daemon):
    (tmp_path / "run").mkdir()
    script = 'mount --bind "$0/run" /run; exec "$1"'
    hook = HOOKS / f"manor-ceph-{daemon}.service"
    subprocess.run(["unshare", "--mount", "sh", "-ec", script, tmp_path, hook], check=True)
    assert is_reboot_pending(tmp_path)
    assert not (tmp_path / "run/reboot-required").exists()
