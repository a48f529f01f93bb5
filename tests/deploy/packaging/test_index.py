"""The mirror from which the node package's wheels are downloaded."""

import hashlib
from types import SimpleNamespace

import pytest

from manor.deploy.packaging.deb import unpack_wheels
from tests.vagga.steps.test_settings import publish


@pytest.mark.parametrize("variable", ["UV_DEFAULT_INDEX", "PIP_INDEX_URL"])
def test_either_variable_names_the_index(variable, tmp_path, monkeypatch):
    publish(tmp_path / "index", "lib", "1")
    digest = hashlib.sha256((tmp_path / "index/lib/lib-1-py3-none-any.whl").read_bytes()).hexdigest()
    for name in ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "PIP_INDEX_URL"):
        monkeypatch.delenv(name, raising=False)
    for name, value in {variable: (tmp_path / "index").as_uri(), "UV_OFFLINE": "1", "UV_NO_CONFIG": "1"}.items():
        monkeypatch.setenv(name, value)
    target = SimpleNamespace(python="3.11", architecture="amd64")
    unpack_wheels(f"lib==1 --hash=sha256:{digest}\n", target, tmp_path / "site")
    assert (tmp_path / "site/lib-1.dist-info/METADATA").exists()
