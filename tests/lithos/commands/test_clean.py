"""lithos_clean keeps images that are in use or were used recently."""

from __future__ import annotations

import json
import os
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.lithos.machine import SLEEPER, Machine
from tests.waiting import wait_until

WEB = {"web": {"image": "now", "config": "/config/web.yaml"}}


def history(machine: Machine, **images: float) -> Path:
    """A config log: each image in use since so many days ago."""
    path = machine.log_dir / "config/shop.log"
    path.parent.mkdir(exist_ok=True)
    lines = []
    for image, days in images.items():
        since = (datetime.now(UTC) - timedelta(days=days)).strftime("%Y-%m-%dT%H:%M:%SZ")
        lines.append(f'{since} {{"web":{{"instances":1,"image":"{image}","config":"/c","kind":"Daemon"}}}}\n')
    path.write_text("".join(lines))
    return path


def quoted(machine: Machine, *names: str) -> str:
    return "".join(f'"{machine.images / name}"\n' for name in names)


def test_images_of_lately_stay_and_without_a_history_all_do(machine: Machine) -> None:
    for name in ("now", "yesterday", "older"):
        machine.image(name, {"web": SLEEPER})
    (machine.images / ".hidden").mkdir()
    (machine.images / "link").symlink_to("older")
    machine.processes(WEB)
    log = history(machine, older=30, yesterday=10, now=1)
    clean = ("lithos_clean", "-C", machine.config)
    unused = machine.run(*clean, "--unused", "-D", "2")
    assert (unused.returncode, unused.stdout) == (0, quoted(machine, "older"))
    assert machine.run(*clean).stdout == quoted(machine, "now", "older", "yesterday"), (
        "without -D all of the log counts"
    )
    assert machine.run(*clean, "--unused", "-D", "2", "--keep-recent", "1h").stdout == ""
    assert machine.run(*clean, "--unused", "-D", "2", "--versions-min", "3").stdout == ""
    deleted = machine.run(*clean, "--delete-unused", "-D", "2", "-v")
    assert (deleted.returncode, deleted.stdout) == (0, f'deleting "{machine.images / "older"}"\n')
    assert sorted(os.listdir(machine.images)) == [".hidden", "link", "now", "yesterday"]
    log.unlink()
    refused = machine.run(*clean, "--delete-unused", "-D", "2")
    assert refused.returncode == 1 and "cannot tell which images are in use" in refused.stderr
    assert (machine.images / "yesterday").exists()


def test_an_image_that_a_link_names_stays_and_a_bad_record_keeps_all(machine: Machine) -> None:
    for name in ("now", "older"):
        machine.image(name, {"web": SLEEPER})
    (machine.images / "current").symlink_to("now")
    machine.processes({"tidy": {"kind": "Command", "image": "current", "config": "/config/web.yaml"}})
    history(machine, current=1)
    clean = ("lithos_clean", "-C", machine.config, "--unused")
    assert machine.run(*clean).stdout == quoted(machine, "older")
    (machine.run_dir / "containers").mkdir()
    (machine.run_dir / "containers/shop+web.0+1.json").write_text("{}")
    refused = machine.run(*clean)
    assert (refused.returncode, refused.stdout) == (
        1,
        "",
    ) and "its image is unknown, so nothing can be deleted" in refused.stderr


def test_sandboxes_that_share_images_must_agree(machine: Machine) -> None:
    for name in ("now", "listed", "other"):
        machine.image(name, {"web": SLEEPER})
    used = machine.root / "used"
    used.write_text("listed\n")
    machine.sandbox("shop", **{"used-images-list": str(used)})
    machine.processes(WEB)
    clean = ("lithos_clean", "-C", machine.config, "--unused")
    assert machine.run(*clean).stdout == quoted(machine, "other")
    machine.sandbox("second", **{"auto-clean": False})
    machine.processes({}, sandbox="second")
    refused = machine.run(*clean)
    assert refused.returncode == 1 and "differ in `auto-clean`" in refused.stderr and refused.stdout == ""
    machine.processes("web: [", sandbox="second")
    assert machine.run(*clean).returncode == 1
    machine.sandbox("shop", **{"auto-clean": False})
    machine.processes({}, sandbox="second")
    assert machine.run(*clean).stdout == "", "nobody is to clean here"


def test_the_image_of_a_container_that_runs_stays(machine: Machine) -> None:
    machine.image("now", {"web": SLEEPER})
    machine.image("broken", {"web": "executable: relative"})
    machine.processes(WEB)
    machine.start()
    machine.wait_states(web_0="ready")
    machine.processes({"web": {**WEB["web"], "image": "broken"}})
    history(machine, broken=0)
    assert machine.run("lithos_clean", "-C", machine.config, "--unused").stdout == ""


def test_images_of_a_role_that_never_ran_here_are_collected(machine: Machine) -> None:
    machine.default_sandbox()
    default, used = machine.root / "default-sandbox.yaml", machine.root / "shop.txt"
    options = json.loads(default.read_text()) | {"used-images-list": f"{machine.root}/@{{role}}.txt"}
    default.write_text(json.dumps(options))
    for name in (".objects", "old", "listed"):
        (machine.images / "shop" / name).mkdir(parents=True)
    clean = ("lithos_clean", "-C", machine.config, "--unused")
    first_delivery = machine.run(*clean)
    assert (first_delivery.returncode, first_delivery.stdout) == (0, "")

    used.write_text("listed\n")
    arriving = machine.images / "shop/arriving"
    arriving.mkdir()
    wait_until(lambda: arriving.touch() or arriving.stat().st_ctime > used.stat().st_mtime)
    unused = machine.run(*clean)
    assert (unused.returncode, unused.stdout) == (0, quoted(machine, "shop/old"))


def test_a_deletion_that_ends_halfway_leaves_no_image_and_the_next_run_finishes_it(machine):
    for name in ("now", "older"):
        machine.image(name, {"web": SLEEPER})
    machine.processes(WEB)
    history(machine, now=1)
    clean = ("lithos_clean", "-C", machine.config, "--delete-unused")
    (machine.images / "older/busy").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "manor-test", machine.images / "older/busy"], check=True)
    try:
        assert machine.run(*clean).returncode == 3
    finally:
        subprocess.run(["umount", *machine.images.glob("*/busy")], check=True)
    assert not (machine.images / "older").exists()
    assert machine.run(*clean).returncode == 0
    assert os.listdir(machine.images) == ["now"]
