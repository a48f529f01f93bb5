"""Pulls for another architecture, from a scripted amd64 engine with the containerd store. Debian has no Docker 28."""

import json
import os

import pytest

from manor.vagga.errors import PreparationError
from manor.vagga.inputs.docker_engine import DIGEST_FILE, SNAPSHOTTER, IncompleteImage, pull_image, pull_into_engine

DOCKER = f"""#!/bin/sh
cd "$(dirname "$0")"
case "$1 $2 $API" in
image*) exit 1 ;;
info*) echo {SNAPSHOTTER} ;;
version*) echo "$API" ;;
"save --platform=linux/arm64 1.48") tar -cC arm64 manifest.json config ;;
"save -- "*) tar -cC amd64 manifest.json config ;;
save*) exit 125 ;;
esac
"""


@pytest.fixture
def pull(tmp_path, monkeypatch):
    for name in ("amd64", "arm64"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "manifest.json").write_text('[{"Config": "config"}]')
        (tmp_path / name / "config").write_text(json.dumps({"architecture": name}))
    (tmp_path / "docker").write_text(DOCKER)
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")

    def pulled_architecture(api, wanted):
        monkeypatch.setenv("API", api)
        pull_image("app", wanted, tmp_path / "image", refresh=False)
        (config,) = (tmp_path / "image").glob("[0-9a-f]*[0-9a-f]")
        return json.loads(config.read_text())["architecture"]

    return pulled_architecture


@pytest.mark.parametrize(("api", "wanted"), [("1.48", "arm64"), ("1.45", "amd64")])
def test_the_wanted_platform_is_saved(pull, api, wanted):
    assert pull(api, wanted) == wanted


def test_another_platform_from_an_older_engine_is_left_to_skopeo(pull):
    with pytest.raises(IncompleteImage, match="gave amd64 instead of arm64"):
        pull("1.45", "arm64")


BUILT = {"Build": [{"Ref": "q3xu", "CreatedAt": "2027-01-10T08:00:00Z"}]}
PULLED = {"Pull": [{"Repository": "docker.io/library/app"}]}


def store_without_network(directory, **fields):
    (directory / "image.json").write_text(json.dumps([{"Architecture": "amd64", "RepoDigests": ["app@d"], **fields}]))
    script = DOCKER.replace("image*) exit 1", "pull*) echo 'no route to host' >&2; exit 1 ;;\nimage*) cat image.json")
    (directory / "docker").write_text(script)


@pytest.mark.parametrize("fields", [{}, {"Identity": PULLED}, {"Identity": BUILT | PULLED}])
def test_a_failed_pull_does_not_fall_back_to_the_old_copy(pull, tmp_path, fields):
    store_without_network(tmp_path, **fields)
    pull_image("app", "amd64", tmp_path / "image", refresh=False)
    assert (tmp_path / "image" / DIGEST_FILE).read_text() == "d"
    with pytest.raises(PreparationError, match="no route to host; to use the `app` that Docker has, leave out --pull"):
        pull_into_engine("app", "amd64", refresh=True)


@pytest.mark.parametrize("fields", [{"RepoDigests": []}, {"Identity": BUILT}], ids=["classic", "containerd"])
def test_a_refresh_takes_an_image_that_was_built_and_never_pushed(pull, tmp_path, fields):
    store_without_network(tmp_path, **fields)
    pull_image("app", "amd64", tmp_path / "image", refresh=True)
    assert (tmp_path / "image/manifest.json").exists() and not (tmp_path / "image" / DIGEST_FILE).exists()
