"""Routes and maintenance mode in the `roles.yaml` scheduler."""

from manor.verwalter.ingress.routes import scheduled_routes
from manor.verwalter.scheduler.services import service_map
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, release, role, simulate, site


def test_a_native_role_declares_routes_that_old_leaders_do_not_see():
    routes = 'routes: [{domain: a.test, path: /admin, allow: ["::1"], timeout: 1min}]'
    round = after(simulate(site(1, "listen: [8000]", 'domains: ["a.test:8000"]', routes)), 1)
    assert "domains" not in role(round)["services"]["web"]
    granted = scheduled_routes({"network": service_map(round.outcome.data, {"now": 0})})
    assert [(route.summary, route.target) for route in granted] == [
        ("a.test", 8000),
        ("a.test/admin (allow list)", 8000),
    ]


def test_maintenance_outlasts_an_update():
    play = simulate(site(1))
    after(play, 1)
    assert not answer_to(play, role="site", action="maintenance", on=True, daemons=["other"])["ok"]
    assert answer_to(play, role="site", action="maintenance", on=True, page="closed")["ok"]
    release(play, "v2")
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    round = after(play, 5)
    assert (role(round)["version"], role(round)["maintenance_services"]) == ("v2", ["web"])
    assert round.outcome.data["state"]["site"]["maintenance"]["page"] == "closed"
    assert answer_to(play, role="site", action="maintenance", on=False, daemons=["web"])["ok"]
    assert "maintenance_services" not in role(play.round())
