"""The stop signal and the labels of a built image, which a deployment must not drop."""

import json

import pytest

from manor.config.findings import Severity
from manor.deploy.deployment.assemble.image_settings import check_image_settings
from tests.deploy.compose.unbuilt_release import unbuilt_release

OPEN = "expose: [80], x-manor: {domains: [shop.test]}"
PROTECTED = "expose: [80], x-manor: {routes: [{domain: shop.test, allow: [192.0.2.1]}]}"
ROUTER = "expose: [80], labels: {traefik.http.routers.a.rule: 'Host(`shop.test`)', %s}"
PASSWORD = {"traefik.http.routers.a.middlewares": "auth"}


def findings(directory, options, **image):
    (directory / "project").mkdir()
    release = unbuilt_release(directory / "project", f"services: {{web: {{image: x, {options}}}}}")
    root = release.root_of(release.spec.daemons["web"].image)
    (root.parent / "meta.json").write_text(json.dumps({"state": {"tools": {"image": image}}}))
    return list(check_image_settings(release.compose, release))


@pytest.mark.parametrize(
    ("options", "signal", "severities"),
    [("", "SIGRTMIN+3", [Severity.HAZARD]), ("stop_signal: SIGTERM", "SIGRTMIN+3", []), ("", "SIGPWR", [])],
)
def test_a_signal_that_cannot_be_sent_is_a_hazard(tmp_path, options, signal, severities):
    assert [finding.severity for finding in findings(tmp_path, options, StopSignal=signal)] == severities


@pytest.mark.parametrize(
    ("options", "labels"),
    [
        (OPEN, PASSWORD),
        (ROUTER % "", PASSWORD),
        (ROUTER % "", {"traefik.enable": "false"}),
        (OPEN, {"traefik.http.routers.b.rule": "Host(`shop.test`) && ClientIP(`192.0.2.1`)"}),
        ("ports: ['8080:80']", {"caddy.basicauth.bob": "hash"}),
    ],
)
def test_a_label_that_restricts_access_is_refused(tmp_path, options, labels):
    (finding,) = findings(tmp_path, options, Labels=labels)
    assert finding.severity is Severity.ERROR
    assert f"the image of `web` has the label `{next(iter(labels))}`" in finding.message


@pytest.mark.parametrize(
    ("options", "labels"),
    [
        (PROTECTED, PASSWORD),
        ("", PASSWORD),
        (ROUTER % "traefik.http.routers.a.middlewares: ''", PASSWORD),
        (OPEN, {"traefik.http.services.a.loadbalancer.server.port": "80", "maintainer": None}),
    ],
    ids=["protected", "not served", "overridden", "harmless"],
)
def test_other_labels_pass(tmp_path, options, labels):
    assert findings(tmp_path, options, Labels=labels) == []
