"""The URLs that `manor deploy` prints."""

from types import SimpleNamespace

from manor.deployment.published_routes import site_urls
from manor.verwalter.models import CertificateInfo


def test_a_domain_that_gets_no_certificate_is_shown_with_http():
    certificates = [CertificateInfo(domain="a.test"), CertificateInfo(domain="b.test", source="own")]
    agent = SimpleNamespace(get=lambda *_: certificates)
    assert site_urls(agent, ["a.test", "b.test"]) == ["http://a.test", "https://b.test"]
