"""Under `manor up`, the image's variables win over the defaults, and a failed check says where a server listens."""

import re

import pytest

from tests.deploy.compose.test_local import manor, prepare  # noqa: F401
from tests.vagga.conftest import own_network, users_project  # noqa: F401
from tests.vagga.oci_images import busybox_layer, write_layout

# ruff: noqa: F811

pytestmark = pytest.mark.system


def test_the_variables_of_the_image_win_over_the_defaults(users_project, prepare):
    text = """
    x-service: &service
      command: sh -c 'echo $$HOSTNAME; until test -e /dev/shm/done; do busybox sleep 0.1; done'
      post_start: [{command: "sh -c 'echo $$HOME; echo > /dev/shm/done'", user: app}]
    services:
      plain: {<<: *service, image: "oci:image"}
      image: {<<: *service, image: "oci:own"}
      given: {<<: *service, image: "oci:own", environment: {HOSTNAME: mine, HOME: /mine}}
    """
    project = prepare(users_project, text)
    write_layout(project.root / "own", [busybox_layer()], Env=["HOSTNAME=0.0.0.0", "HOME=/srv"])
    done = manor(project, "up")
    assert sorted(done.stdout.splitlines()) == [
        "given | /mine",
        "given | mine",
        "image | /srv",
        "image | 0.0.0.0",
        "plain | /home/app",
        "plain | plain",
    ], done.stderr


def test_a_failed_check_says_where_the_server_listens(users_project, prepare):
    text = """
    services:
      web:
        image: oci:image
        command: |
          sh -c 'set -- $$(busybox grep -w $$HOSTNAME /etc/hosts)
          busybox httpd -p $$1:3000; echo > /dev/shm/up; exec busybox sleep 1000'
        healthcheck:
          test: until test -e /dev/shm/up; do busybox sleep 0.1; done; busybox nc 127.0.0.1 3000
          interval: 100ms
          retries: 1
      tests: {image: "oci:image", command: "true", depends_on: {web: {condition: service_healthy}}}
    """
    done = manor(prepare(users_project, text), "up")
    expected = r"web fails its health check; the container listens on [0-9.]+:3000, but not on localhost\n"
    assert len(re.findall(expected, done.stderr)) == 1, done.stdout + done.stderr
