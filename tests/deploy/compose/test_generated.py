"""A container config keeps its bytes from version to version, or an unchanged project would restart."""

import pytest

from tests.deploy.compose.test_compiler import Compiled

PROJECT = """
services:
  app:
    image: x
    read_only: true
    cpu_shares: 1024
    stop_grace_period: 5s
    tmpfs: ["/a:uid=0", "/b:mode=700"]
    pre_stop: [{command: [stop], user: root}]
    volumes:
      - {type: volume, source: data, target: /data, read_only: true, volume: {nocopy: true, subpath: x}}
      - {type: volume, target: /unnamed, volume: {nocopy: true}}
    deploy: {replicas: 1}
  job: {image: x, environment: {TZ: UTC}, x-manor: {schedule: "1 2 * * *"}}
volumes: {data: {}}
"""
CONFIG = """\
extends: /config/image.yaml
kind: Daemon
hostname: app
unique-hostname: true
stateful-hostname: app
pid-1: true
restart: auto
writable-root: false
kill-timeout: 5.0
cpu-shares: 1024
set-id: true
networks:
- shop_default
volumes:
  /a: !Tmpfs
    size: 1073741824
    mode: 0o1777
    user: 0
  /b: !Tmpfs
    size: 1073741824
    mode: 0o700
    user: null
    group: null
  /data: !Volume
    name: data
    owned: true
    read-only: true
    seed: false
    subpath: x
  /dev/shm: !Tmpfs
    size: 67108864
    mode: 0o1777
  /unnamed: !Volume
    seed: false
    name: app-unnamed-256fad
    adopts: true
    owned: true
hidden-files:
- /config/image.yaml
- /config/service.yaml
- /config/before-deploy-image.yaml
- /config/before-deploy.yaml
pre-stop:
- exec:
  - stop
  user: root
pre-stop-timeout: 60.0
"""


def test_the_order_of_keys_and_stated_defaults_are_kept(tmp_path):
    compiled = Compiled(tmp_path, PROJECT)
    assert compiled.containers["shop-app"].setup[-1].files["/config/service.yaml"] == CONFIG
    assert compiled.role["daemons"] == {"app": {"instances": 1, "networks": ["shop_default"]}}
    assert compiled.role["commands"] == {"job": {"schedule": "1 2 * * *", "timezone": "UTC"}}


@pytest.mark.parametrize(("extension", "place"), [("{}", -1), ("{before-deploy: migrate}", 0)])
def test_canary_steps_keep_their_place_in_the_update(tmp_path, extension, place):
    service = f"{{image: x, deploy: {{replicas: 2}}, x-manor: {extension}}}"
    text = f"services: {{app: {service}}}\nx-manor: {{update: {{steps: [{{share: 50%}}], watch: auto}}}}"
    document = Compiled(tmp_path, text).native.spec.document
    assert list(document["role"]["update"])[place] == "steps"
    assert document["role"]["update"]["steps"][-1] == {"share": "50%", "hold": "0s"}
    assert document["update_watch"] == {"action": "auto"}


@pytest.mark.parametrize(("stated", "stored"), [(308, None), (301, 301)])
def test_a_route_is_the_same_on_every_version_of_python(tmp_path, stated, stored):
    route = f"{{domain: a.example, redirect: b.example, redirect-status: {stated}}}"
    compiled = Compiled(tmp_path, f"services: {{app: {{image: x, x-manor: {{routes: [{route}]}}}}}}")
    assert compiled.role["daemons"]["app"]["routes"][0].get("redirect-status") == stored
