"""The volume options that Compose projects use, and the writable layer on disk, in real containers."""

import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import parse_qsl, urlsplit

import pytest

from manor.deploy.deployment.execute.shipped_updates import fetch_shipped_notices
from manor.verwalter.api.logs import LogHandlers
from tests.lithos.instance.test_own_ids import config, image, run  # noqa: F401 (a fixture)
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("image")]

SHIPPED = "volumes: {/site: !Volume {name: site, ship: /shipped}, /site/a/tmp: !Tmpfs {}}\nuser-id: 1000"


def ship(machine, name, files):
    """An image with these files in /shipped."""
    top = machine.image(f"shop/{name}", {"web": config("exec sleep 1000", SHIPPED)}) / "shipped"
    shutil.rmtree(top, ignore_errors=True)
    for path, text in files.items():
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).write_text(text)
        os.utime(top / path, (1_000_000, 1_000_000))


def test_the_layer_on_disk_holds_more_than_the_memory_limit_and_has_a_limit_of_its_own(machine):
    options = "writable-root: true\nwritable-root-on-disk: true\nmemory-limit: 48Mi\n"
    script = "dd if=/dev/zero of=/big bs=1M count=96 2>/dev/null; stat -c %s /big; df -k / | awk 'END {print $4}'"
    size, free_kib = map(int, run(machine, script, options))
    assert size == 96 * 2**20 and free_kib > 10 * 2**20
    script = "ls /big 2>&1; dd if=/dev/zero of=/big bs=1M count=20 2>&1 | grep -o 'No space'"
    assert run(machine, script, f"{options}writable-root-size: 8Mi") == [
        "ls: /big: No such file or directory",
        "No space",
    ]

    def attached():
        found = []
        for file in Path("/sys/block").glob("loop*/loop/backing_file"):
            try:
                found += [file] * (str(machine.root) in file.read_text())
            except OSError:  # another test's, just detached
                continue
        return found

    wait_until(lambda: not attached(), "the loop devices to be detached")
    assert os.listdir(machine.root / "volumes/shop") == []


def test_a_new_volume_belongs_to_its_user_but_data_keeps_its_owner(machine):
    def owner(name, more=""):
        return run(
            machine, "stat -c %u:%g /new", f"user-id: 7\ngroup-id: 8\nvolumes: {{/new: !Volume {{name: {name}{more}}}}}"
        )

    assert owner("plain") == ["0:0"]
    assert owner("plain", ", owned: true") == ["7:8"]
    run(machine, "touch /new/file", "volumes: {/new: !Volume {name: full}}")
    assert owner("full", ", owned: true") == ["0:0"]
    assert owner("full", ", owned: true, subpath: a/b") == ["7:8"]


def test_an_empty_volume_gets_its_attributes_and_one_with_data_keeps_its_own(machine):
    def status(attributes, then="true"):
        volume = f"volumes: {{/new: !Volume {{name: uploads, owned: true, attributes: '{attributes}'}}}}"
        return run(machine, f"stat -c %a-%u:%g /new; {then}", volume)

    assert status("775 33:34", "touch /new/file") == ["775-33:34"]
    assert status("777 0:0") == ["775-33:34"]


def test_a_subpath_is_a_part_of_the_volume_and_follows_no_symlink(machine):
    options = "volumes: {/all: !Volume {name: data}, /part: !Volume {name: data, subpath: a/b}}"
    run(machine, "true", options)
    run(machine, "touch /all/a/b/file", "user-id: 7\nvolumes: {/all: !Volume {name: data, owned: true}}")
    assert run(machine, "echo shared > /part/file; cat /all/a/b/file; ln -s /tmp /all/link", options) == ["shared"]
    with pytest.raises(AssertionError, match="link"):
        run(machine, "true", "volumes: {/part: !Volume {name: data, subpath: link/x}}")


def test_a_subpath_does_not_keep_the_image_from_seeding_its_volume(machine):
    (machine.images / "shop/first/data/hello").touch()
    options = "volumes: {/a: !Volume {name: data, subpath: part}, /data: !Volume {name: data}}"
    assert {"hello", "part"} <= set(run(machine, "ls /data", options))


def test_hidden_files_are_neither_seen_nor_seeded_and_a_root_dir_shows_through_a_volume(machine):
    (machine.images / "shop/first/config/own.ini").touch()
    (machine.images / "shop/first/data/modules").mkdir()
    (machine.images / "shop/first/data/modules/lib").touch()
    hidden = "hidden-files: [/config/job.yaml, /missing/file]\n"
    assert run(machine, "ls /config", hidden) == ["own.ini"]
    assert run(machine, "ls /config", hidden + "volumes: {/config: !Volume {name: config}}") == ["own.ini"]
    options = "volumes: {/data: !Volume {name: data, seed: false}, /data/modules: !RootDir {}}"
    for _ in range(2):
        assert run(machine, "ls /data/modules; touch /data/modules/new", options) == ["lib"]


def test_a_named_volume_takes_over_the_anonymous_copy_in_use_which_a_rollback_still_finds(machine):
    anonymous = machine.root / "volumes/shop/.anonymous"
    for slot in "ab":
        (anonymous / f"web-{slot}.0/%2Fdata").mkdir(parents=True)
        (anonymous / f"web-{slot}.0/%2Fdata/file").write_text(f"from-{slot}\n")
    script = "echo $LITHOS_NAME $(cat /data/file); echo more >> /data/file; exec sleep 1000"
    configs = {"new": "!Volume {name: web-data, adopts: true}", "old": "!Volume {}"}
    machine.image("shop/first", {name: config(script, f"volumes: {{/data: {one}}}") for name, one in configs.items()})
    machine.processes({"web-a": {"image": "first", "config": "/config/new.yaml"}})
    machine.start()
    named = machine.root / "volumes/shop/web-data/file"
    wait_until(lambda: named.exists() and named.read_text() == "from-b\nmore\n", machine.describe)
    assert machine.switch({"web-b": {"image": "first", "config": "/config/old.yaml"}}).returncode == 0
    wait_until(lambda: named.read_text() == "from-b\nmore\nmore\n", machine.describe, tolerate=FileNotFoundError)
    assert (anonymous / "web-a.0/%2Fdata/file").read_text() == "from-a\n"


def test_each_replica_takes_over_its_own_volume_and_hands_it_on(machine):
    volumes = machine.root / "volumes/shop"
    for index in (0, 1):
        (volumes / f".anonymous/web-b.{index}/%2Fdata").mkdir(parents=True)
        (volumes / f".anonymous/web-b.{index}/%2Fdata/file").write_text(f"old.{index}\n")
    options = "volumes: {/data: !Volume {name: first, replica-names: [second], adopts: true}}"
    machine.image("shop/first", {"web": config("echo $LITHOS_NAME >> /data/file; exec sleep 1000", options)})

    def have(*writers):
        found = [(volumes / name / "file").read_text().split() for name in ("first", "second")]
        return found == [[f"{writer}.{index}" for writer in writers] for index in (0, 1)]

    entry = {"image": "first", "config": "/config/web.yaml", "instances": 2}
    machine.processes({"web-a": entry})
    machine.start()
    wait_until(lambda: have("old", "shop/web-a"), machine.describe, tolerate=FileNotFoundError)
    assert machine.switch({"web-b": entry}).returncode == 0
    wait_until(lambda: have("old", "shop/web-a", "shop/web-b"), machine.describe)


@pytest.mark.parametrize(
    ("history", "adopted"),
    [(("b", "b.log", "a", "a.log"), "a"), (("b", "a", "a.log", "b.log"), "b")],
    ids=["removed while it ran as a", "a was rolled back"],
)
def test_the_copy_that_was_used_last_is_taken_over(machine, history, adopted):
    previous = 0
    for event in history:
        slot, is_log, _ = event.partition(".")
        file = machine.root / f"volumes/shop/.anonymous/web-{slot}.0/%2Fdata/file"
        file = machine.log_dir / f"output/shop/web-{slot}.0.log" if is_log else file
        file.parent.mkdir(parents=True, exist_ok=True)
        wait_until(
            lambda file=file, slot=slot, after=previous: file.write_text(slot) and file.stat().st_ctime_ns > after
        )
        previous = file.stat().st_ctime_ns
    options = "volumes: {/data: !Volume {name: web-data, adopts: true}}"
    machine.image("shop/first", {"web": config("exec sleep 1000", options)})
    machine.processes({"web-a": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    wait_until((named := machine.root / "volumes/shop/web-data/file").exists, machine.describe)
    assert named.read_text() == adopted


def deployment_notices(machine, since):
    """What `manor deploy` prints, through the API's request handler."""
    node = Mock(**{"settings.lithos.master": machine.config, "transport.stable.data": {"roles": {"shop": {}}}})

    def get(path, into=None):
        if path == "/v1/roles":
            return {"shop": {"nodes": ["alpha"]}}
        request = SimpleNamespace(parameters={"role": "shop"}, query=dict(parse_qsl(urlsplit(path).query)))
        return LogHandlers(node, None).shipped(request)

    return fetch_shipped_notices(SimpleNamespace(get=get), "shop", since)


def test_shipped_files_are_updated_and_what_the_service_wrote_is_kept(machine):
    began = time.monotonic()
    named = machine.root / "volumes/shop/site"
    ship(
        machine, "first", dict.fromkeys(("same", "update", "drop", "edited", "both", "deleted", "old/x", "used/x"), "1")
    )
    assert run(machine, "stat -c '%u %Y' /site/same", SHIPPED) == ["1000 1000000"]
    run(machine, "cd /site; echo -n mine | tee edited both used/upload; rm deleted", SHIPPED)
    assert not named.exists()  # the first run only read, and no master has looked since the second
    ship(machine, "first", {"same": "1", "update": "2", "edited": "1", "both": "2", "deleted": "1", "new/x": "2"})
    assert "`both` is not updated" in "".join(run(machine, "true", SHIPPED)) + machine.output()
    files = {str(path.relative_to(named)): path.read_text() for path in named.rglob("*") if path.is_file()}
    assert files == {"same": "1", "update": "2", "edited": "mine", "both": "mine", "used/upload": "mine", "new/x": "2"}
    assert not (named / "old").exists()
    (replaced,) = named.parent.glob(".shipped/site/replaced/*")
    assert sorted(os.listdir(replaced)) == ["drop", "old", "update", "used"]
    assert deployment_notices(machine, began) == [
        "warning: shop: volume `site`: `both` is not updated, "
        "because the service or a restore has changed it; `manor cp` replaces it",
        f"shop: volume `site`: replaced and deleted files are kept in {replaced} on alpha",
    ]
    assert deployment_notices(machine, time.monotonic()) == []


def test_a_database_with_a_read_only_mount_of_its_own_is_updated_without_a_warning(machine):
    options = "volumes: {/site: !Volume {name: site, ship: /shipped}, /site/cities.db: !ImagePath /shipped/cities.db}"
    began = time.monotonic()
    for version in "12":
        ship(machine, "first", dict.fromkeys(("app.db", "cities.db"), version))
        assert run(machine, "cd /site; touch upload; cat app.db cities.db", options)[-1] == f"1{version}"
    (notice,) = deployment_notices(machine, began)
    assert "`app.db` stays as it is, because it is a database" in notice


def test_an_update_writes_through_no_symlink(machine):
    ship(machine, "first", {"sub/file": "1"})
    run(machine, f"rm -r /site/sub; ln -s {machine.host_dir} /site/sub", SHIPPED)
    ship(machine, "first", {"sub/file": "2"})
    run(machine, "true", SHIPPED)
    assert os.listdir(machine.host_dir) == []


def test_the_master_undoes_a_failed_update_and_notices_the_first_write(machine):
    def inside(script):
        return machine.run("lithos_cmd", "--master", machine.config, "--in", "shop/old.0", "sh", "-c", script).stdout

    old, new = ({name: {"image": name, "config": "/config/web.yaml"}} for name in ("old", "new"))
    for name in ("old", "new"):
        ship(machine, name, {"page": name})
    machine.processes(old)
    machine.start()
    machine.wait_states(old_0="ready")
    machine.switch(old | new)
    machine.wait_states(old_0="ready", new_0="ready")
    assert inside("cat /site/page") == "new"
    machine.switch(old)
    wait_until(lambda: inside("cat /site/page") == "old", machine.describe)
    named = machine.root / "volumes/shop/site"
    assert not named.exists()
    inside("touch /site/first")
    wait_until(named.exists, machine.describe)
    inside("touch /site/second")
    assert sorted(os.listdir(named)) == ["a", "first", "page", "second"]
