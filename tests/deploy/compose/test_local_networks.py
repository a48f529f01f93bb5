"""Names, DNS and separate networks under `manor up`."""

import pytest

from tests.deploy.compose.test_local import manor, prepare  # noqa: F401
from tests.vagga.conftest import own_network, project  # noqa: F401

# ruff: noqa: F811

COMPOSE = """\
x-service: &service { image: "oci:image", restart: "no" }
services:
  db:
    <<: *service
    networks: [back]
    command: sh -c 'busybox route -n | busybox grep -c UG; echo hello | busybox nc -l -p 5000'
  app:
    <<: *service
    networks: [front, back]
    depends_on: { proxy: { condition: service_completed_successfully } }
    command: |
      sh -c 'busybox nslookup -type=a tasks.db 127.0.0.11 | busybox tail -n 2 | busybox grep Address
      until busybox nc db 5000 2>/dev/null; do sleep 0.1; done'
  proxy:
    <<: *service
    networks: [front]
    command: sh -c 'busybox grep -cw db /etc/hosts; busybox ip route | busybox grep -c unreachable'
networks: { front: , back: { internal: true } }
"""


@pytest.mark.system
def test_only_services_with_a_common_network_know_each_other(project, prepare):
    result = manor(prepare(project, COMPOSE), "up")
    said = {"db": [], "app": [], "proxy": []}
    for line in result.stdout.splitlines():
        name, _, text = line.partition("|")
        said[name.strip()].append(text.strip())
    assert said["proxy"] == ["0", "1"], result.stderr
    assert said["db"] == ["0"], "an internal network has no gateway"
    assert said["app"][0].startswith("Address: 172.23.") and said["app"][1:] == ["hello"]


MODES = """\
x-service: &service { image: "oci:image", restart: "no" }
services:
  app:
    <<: *service
    ports: ["127.0.0.1:8080:81"]
    command: sh -c 'echo app | busybox nc -l -p 80'
  sidecar:
    <<: *service
    network_mode: service:app
    command: |
      sh -c 'until word=$$(busybox nc 127.0.0.1 80 2>/dev/null); do sleep 0.1; done
      echo "$$word through sidecar" | busybox nc -l -p 81'
  proxy:
    <<: *service
    network_mode: host
    command: sh -c 'until busybox nc 127.0.0.1 8080 | busybox grep app; do sleep 0.1; done'
"""


@pytest.mark.system
def test_services_share_a_network_or_use_the_machines(project, prepare):
    result = manor(prepare(project, MODES), "up")
    assert "| app through sidecar" in result.stdout, result.stderr
