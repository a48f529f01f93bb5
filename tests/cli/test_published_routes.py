"""The URLs that `manor deploy` prints."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from manor.deployment.manifest import ProjectRole
from manor.deployment.published_routes import check_routes, describe_ports, site_urls
from manor.deployment.release import DeployFailed, Release
from manor.verwalter.models import CertificateInfo


def test_a_domain_that_gets_no_certificate_is_shown_with_http():
    certificates = [CertificateInfo(domain="a.test"), CertificateInfo(domain="b.test", source="own")]
    agent = SimpleNamespace(get=lambda *_: certificates)
    assert site_urls(agent, ["a.test", "b.test"]) == ["http://a.test", "https://b.test"]


def test_published_ports_are_listed_by_service():
    daemons = {"web": {"publish": ["8000:80", "5353:53/udp"]}, "db": {}}
    release = Release("shop", ProjectRole(image=""), Path(), "", {"role": {"daemons": daemons}})
    assert describe_ports(release) == ["shop/web is published on port 8000, port 5353/udp"]


def test_the_ports_of_images_count_towards_the_limit():
    def check(listen):
        exposed = {"exposed_ports": [f"{port}/udp" for port in range(1, 256)]}
        metadata = {"role": {"daemons": {"a": None, "b": {"listen": listen}}}, "daemons": {"a": exposed, "b": exposed}}
        return check_routes(None, [Release("shop", ProjectRole(image=""), Path(), "", metadata)], {})

    assert check(["80", "80/tcp"]) == []
    with pytest.raises(DeployFailed, match="257 ports"):
        check(["80", "81"])
