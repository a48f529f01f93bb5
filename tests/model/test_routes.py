"""Syntax and ownership of domains and published ports."""

import pytest

from manor.model.ingress.routes import parse_domain, parse_published, scheduled_routes
from manor.verwalter.scheduler.services import service_map
from tests.verwalter.scheduler.inputs import input_of


def schedule(parent, **texts):
    roles = {
        role: {"services": {"web": {"listen": [], "domains" if "test" in text else "publish": [text]}}}
        for role, text in texts.items()
    }
    return {"network": service_map({"roles": roles}, input_of({"parents": [parent], "now": 0}))}


@pytest.mark.parametrize(
    ("one", "other", "conflict"),
    [
        ("a.test:80", "A.test:81", True),
        ("*.a.test:80", "x.y.a.test:80", True),
        ("a.test:80", "443:443", True),
        ("a.test:80", "127.0.0.1:80:80", True),
        ("8080:80", "127.0.0.1:8080:81", True),
        ("a.test:80", "b.a.test:80", False),
        ("a.test:80", "80:80", False),
        ("53:53", "53:53/udp", False),
    ],
)
def test_the_first_project_keeps_its_domain_or_port(one, other, conflict):
    for first, second in ((one, other), (other, one)):
        after = schedule(schedule({}, shop=first), blog=second, shop=first)
        assert {route.role for route in scheduled_routes(after)} == ({"shop"} if conflict else {"shop", "blog"})
        assert ("is taken: shop/web has" in str(after["network"].get("errors"))) == conflict
        assert [route.role for route in scheduled_routes(schedule(after, blog=second))] == ["blog"]


@pytest.mark.parametrize("text", ["a.test", "a; b:80", "a\n:80", "~a:80", "$host:80", "a.*:80", "a:0", "8379:80x"])
def test_text_that_is_no_route_is_refused(text):
    for parse in (parse_domain, parse_published):
        with pytest.raises(ValueError, match="is not a"):
            parse(text)
