"""Syntax and ownership of domains and published ports."""

import pytest

from manor.model.ingress.routes import declared_routes, grant, parse_domain, parse_published, scheduled_routes
from manor.verwalter.scheduler.services import service_map
from tests.verwalter.scheduler.inputs import input_of


def schedule(parent, **texts):
    roles = {
        role: {
            "services": {
                "web": {"listen": [], "domains" if "test" in text and text.count(":") == 1 else "publish": [text]}
            }
        }
        for role, text in texts.items()
    }
    return {"network": service_map({"roles": roles}, input_of({"parents": [parent], "now": 0}))}


@pytest.mark.parametrize(
    ("one", "other", "conflict"),
    [
        ("a.test:80", "A.test:81", True),
        ("*.a.test:80", "x.y.a.test:80", True),
        ("a.test:80", "a.test:443:443", True),
        ("a.test:80:80", "a.test:443:443", True),
        ("*.a.test:443:443", "b.a.test:80", True),
        ("a.test:443:443", "127.0.0.1:443:443", True),
        ("443:443", "443:8443", True),
        ("a.test:80", "443:443", False),
        ("a.test:80", "b.test:443:443", False),
        ("a.test:443:443", "b.test:443:443", False),
        ("a.test:443:443", "443:443", False),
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


def test_the_remedy_for_a_copy_of_a_project_is_another_domain():
    after = schedule(schedule({}, shop="a.test:80"), copy="a.test:80", shop="a.test:80")
    assert "give `copy` another, or first remove it from `shop`" in str(after["network"]["errors"])


@pytest.mark.parametrize("text", ["a.test", "a; b:80", "a\n:80", "~a:80", "$host:80", "a.*:80", "a:0", "8379:80x"])
def test_text_that_is_no_route_is_refused(text):
    for parse in (parse_domain, parse_published):
        with pytest.raises(ValueError, match="is not a"):
            parse(text)


def test_a_domain_is_either_terminated_or_passed_through():
    terminated = declared_routes("shop/web", {"domains": ["a.test:80"]})
    protected = declared_routes("shop/web", {"routes": [{"domain": "a.test", "allow": ["192.0.2.1"]}]})
    passed = declared_routes("shop/proxy", {"publish": ["a.test:443:443", "a.test:80:80"]})
    assert grant([*passed, *terminated], terminated)[0] == terminated
    assert grant([*terminated, *passed], passed)[0] == passed
    assert grant([*passed, *protected], passed)[0] == protected


@pytest.mark.parametrize("text", ["a.test:25:25", "a;b:443:443", "a.test:443:443/udp", "10.0.0.1:443:443"])
def test_only_the_web_ports_are_shared_by_name(text):
    with pytest.raises(ValueError, match=r"is not a|only ports 80 and 443"):
        parse_published(text)
