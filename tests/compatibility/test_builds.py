"""A released build still calls its caller's function while vagga works."""

import os

import pytest

from manor.delivery.progress import LinesDisplay
from manor.deployment.assemble import build_images
from manor.deployment.manifest import ProjectRole
from manor.deployment.options import DeployOptions


def test_a_slow_build_calls_meanwhile(tmp_path, monkeypatch):
    vagga = tmp_path / "vagga"
    vagga.write_text('#!/bin/sh\necho "$@" > arguments\ntimeout 60 cat built\n')
    vagga.chmod(0o755)
    os.mkfifo(tmp_path / "built")
    monkeypatch.setattr(build_images, "_vagga", lambda: str(vagga))

    def finish():
        (tmp_path / "built").write_text("app.1\n")

    roles = {"site": ProjectRole(image="app")}
    with pytest.warns(DeprecationWarning, match="build_roles is deprecated"):
        assert build_images.build_roles(DeployOptions(pull=True), tmp_path, roles, LinesDisplay(), meanwhile=finish)
    assert (tmp_path / "arguments").read_text().endswith(" --refresh app\n")
