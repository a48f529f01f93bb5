"""The output of `manor config` deploys as its input does."""

from manor.cli.develop import config
from tests.deploy.compose.test_compiler import Compiled

PROJECT = """
name: shop
services:
  web:
    image: web
    expose: [8000]
    volumes: [cache:/cache]
    x-manor:
      domains: [shop.test]
      rebalance: false
      routes: [{domain: a.test, timeout: 2m, basic-auth: {x-admin: pa$$word}, headers: {x-version: 3.10}}]
  purge: {image: web, command: [purge], x-manor: {schedule: 17 3 * * *}}
volumes:
  cache: {x-manor: {backup: false}}
"""


def test_x_manor_is_kept(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "in.yaml").write_text(PROJECT)
    assert config.main(["-f", "in.yaml"]) == 0
    assert Compiled(tmp_path, capsys.readouterr().out).role == Compiled(tmp_path, PROJECT).role


def test_routes_claim_no_port_that_only_the_image_knows(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(PROJECT)
    assert config.main(["--routes"]) == 0
    assert capsys.readouterr().out == "a.test (password)  web:8000\nshop.test  web:8000\n"
    (tmp_path / "compose.yaml").write_text("services: {web: {image: web, x-manor: {routes: [{domain: a.test}]}}}")
    assert config.main(["--routes"]) == 0
    assert capsys.readouterr().out == "a.test  web:(its image's lowest port, or 80)\n"


def test_a_scheduled_job_is_kept_whatever_its_profile(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(PROJECT.replace("[purge]", "[purge], profiles: [jobs]"))
    assert config.main([]) == 0
    assert "schedule: 17 3 * * *" in capsys.readouterr().out
