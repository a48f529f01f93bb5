"""A deployment stops if its edit would not reach the service. The image is built, and lithos updates a real volume."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from manor.deploy.deployment.plan.requests import Change
from manor.deploy.deployment.plan.steps import Wanted
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.shipped_conflicts import check_shipped_conflicts, find_shipped_edits, verify_shipped_edits
from manor.deploy.deployment.state import ProjectState
from manor.host.lithos_files.shipped_updates import ShippedUpdate
from manor.http.client import ClientError
from manor.lithos.instance.shipped_volumes import _ShippedVolume, _User, predict_update
from manor.model.responses import RoleInfo
from tests.deploy.compose.test_compiler import Compiled
from tests.deploy.compose.unbuilt_release import finished
from tests.lithos.instance.test_shipped_files import no_flushes, write  # noqa: F401 (a fixture)
from tests.vagga.conftest import project  # noqa: F401 (a fixture)
from tests.vagga.oci_images import layer, write_layout

COMPOSE = "services: {web: {image: 'oci:image', volumes: [./site:/www, ./app.ini:/etc/app.conf]}}"
FILES = {"site/settings.php": b"on", "site/index.php": b"one", "site/a.db": b"a", "site/b.db": b"b", "app.ini": b"1"}
FILES |= {"site/late.php": b"one", "site/my files/read me": b"one"}


@pytest.mark.system
def test_an_edit_of_a_file_that_the_service_has_changed_is_refused(project, monkeypatch, tmp_path):  # noqa: F811
    monkeypatch.chdir(project.root)
    write_layout(project.root / "image", [layer("app")], Cmd=["/app"])
    volumes = tmp_path / "volumes"

    def build(files):
        write(project.root, files)
        (project.root / "vagga.yaml").unlink(missing_ok=True)
        compiled = Compiled(project.root, COMPOSE)
        for name, text in compiled.files.items():
            (project.root / name).write_text(text)
        project.out("_build", "--layered", "shop-web")
        return finished(compiled)

    def respond(_method, _path, body, _into):
        return [update for name, files in body.items() if (update := predict_update(volumes / name, files))]

    def edits(release, existing=()):
        state = ProjectState(name="shop", release=first.spec, volumes=frozenset(existing))
        return find_shipped_edits([Change(state, Wanted(release=release.spec), RoleInfo(nodes=["node1"]), release)])

    def hazards(release, send=respond, existing=()):
        return [str(hazard) for hazard in check_shipped_conflicts(SimpleNamespace(send=send), edits(release, existing))]

    first = build(FILES | {".gitignore": b"b.db"})
    ((_, _, root, config),) = first.built(first.spec.daemons)
    copies = {}
    for mount_point in ("/www", "/etc/app.conf"):
        mount = config.volumes[mount_point]
        volume = _ShippedVolume(volumes / ".shipped" / mount.name)
        volume.state.mkdir(parents=True)
        volume.update(volume.read(), _User(files="", image=str(root), source=mount.ship))
        copies[mount_point] = volume.directory
    second = build({path: content + b" edited" for path, content in FILES.items()})
    assert hazards(second) == []

    write(copies["/www"], {"settings.php": b"on, with a salt"})
    write(copies["/etc/app.conf"], {"app.ini": b"12"})
    assert hazards(first) == []
    file, page, database = hazards(second)
    assert file.startswith("hazard: shop: your change to app.ini would not be deployed")
    assert "`manor cp ./app.ini shop/web:/etc/app.conf`" in file
    assert "`manor cp shop/web:/www/settings.php ./site/settings.php`" in page
    assert "the changes to site/a.db would not be deployed" in database

    shutil.copy(Path("site/settings.php"), copies["/www"])
    assert hazards(second) == [file, database]

    # A directory with an upload becomes a symlink. The check asks the node with the names that the build has listed.
    uploads = Path("site/my files")
    uploads.rename("away")
    uploads.symlink_to("elsewhere")
    write(copies["/www"], {"my files/upload": b"new"})
    blocked = (
        "hazard: shop: site/my files would not be deployed, because the service has a directory with files of its own"
        " there; move that away with `manor exec shop/web mv '/www/my files' '/www/my files.old'`, and deploy again"
    )
    linked = build({})
    assert blocked in hazards(linked)
    (copies["/www"] / "my files").rename(tmp_path / "moved")
    assert hazards(linked) == [file, database]
    (tmp_path / "moved").rename(copies["/www"] / "my files")
    uploads.unlink()
    Path("away").rename(uploads)

    def fail(*_):
        raise ClientError("no response")

    assert hazards(second, fail) == []
    (doubt,) = hazards(second, fail, existing=[config.volumes["/www"].name])
    assert "cannot tell whether node1 would skip changes" in doubt

    # Git tracks none of these files, so a fresh clone would lack them too.
    Path("site/index.php").unlink()
    Path("site/b.db").unlink()
    third = build({})
    assert [hazard for hazard in hazards(third) if hazard not in (file, database)] == [
        "hazard: shop: this checkout lacks untracked files that the running release has, and they would not be deleted:"
        " site/index.php; to keep them, deploy once with --yes; to delete them, run"
        " `manor exec shop/web rm /www/index.php`, and deploy again"
    ]
    (copies["/www"] / "index.php").unlink()
    assert hazards(third) == [file, database]

    # The service writes one more file after the check.
    accepted = check_shipped_conflicts(SimpleNamespace(send=respond), edits(third))
    write(copies["/www"], {"late.php": b"late"})
    ((_, _, root, config),) = third.built(third.spec.daemons)
    volume = _ShippedVolume(volumes / ".shipped" / config.volumes["/www"].name)
    volume.keep_if_written(record := volume.read())
    all_accepted = check_shipped_conflicts(SimpleNamespace(send=respond), edits(third))
    update = volume.update(record, _User(files="", image=str(root), source=config.volumes["/www"].ship))
    agent = SimpleNamespace(get=lambda *_: [update])
    with pytest.raises(DeployFailed, match="the release is running") as failure:
        verify_shipped_edits(agent, edits(third), accepted)
    _, late = str(failure.value).splitlines()
    assert "`manor cp ./site/late.php shop/web:/www/late.php`" in late
    verify_shipped_edits(agent, edits(third), all_accepted)

    # Its first write after the check also keeps a file that the user has deleted.
    update = ShippedUpdate(volume=update.volume, at=0, left=["index.php"], left_count=1, missed=["index.php"])
    with pytest.raises(DeployFailed, match=r"`manor exec shop/web rm /www/index\.php`"):
        verify_shipped_edits(agent, edits(third), [])
