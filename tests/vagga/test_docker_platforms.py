"""Pulls for another architecture, from a scripted amd64 engine with the containerd store. Debian has no Docker 28."""

import json
import os

import pytest

from manor.vagga.errors import PreparationError
from manor.vagga.inputs.docker_engine import SNAPSHOTTER, IncompleteImage, pull_image, pull_into_engine

DOCKER = f"""#!/bin/sh
cd "$(dirname "$0")"
case "$1 $2 $API" in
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


def test_a_failed_pull_does_not_fall_back_to_the_old_copy(pull, tmp_path):
    cases = f"info) echo {SNAPSHOTTER} ;; image) echo amd64 1 ;; pull) echo 'no route to host' >&2; exit 1 ;;"
    (tmp_path / "docker").write_text(f"#!/bin/sh\ncase $1 in {cases} esac\n")
    pull_into_engine("app", "amd64", refresh=False)
    with pytest.raises(PreparationError, match="no route to host; to use the `app` that Docker has, leave out --pull"):
        pull_into_engine("app", "amd64", refresh=True)
