"""Writable layers of Compose services: the processes files keep them through stops and restarts, on their nodes."""

import pytest

from manor.model.role_state import Parent, merge_role
from manor.verwalter.scheduler.simulation import NewVersion
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, running, settle, simulate


class Project:
    """A Compose service `web` on three nodes, each of which has as many layers as its entries keep."""

    def __init__(self, instances, image="site-web.1"):
        self.play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 3}}")
        self.play._versions["site-web.broken"] = NewVersion(role="site", name="", like="", broken=True)
        self.instances = instances
        self.layers = {}  # (host, key or image) -> how many
        self.lost = 0
        self.most_running = 0
        self.instances_seen = {}
        self.image = image
        self.publish("v1", image)
        one_round = self.play.round

        def observed_round():
            self._observe(result := one_round())
            return result

        self.play.round = observed_round
        after(self.play, 1)

    def publish(self, version, image, **record):
        web = {"instances": self.instances, "listen": [80], "update-order": "start-first"}
        self.play.runtime.setdefault("site", {})[version] = {
            "daemons": {"web": {"image": image, "config": "/config/service.yaml", "rebalance": False, **record}},
            "role": {"update": {"up-timeout": "20s"}, "daemons": {"web": web}},
        }

    def act(self, action, **options):
        assert answer_to(self.play, role="site", action=action, **options)["ok"]
        after(self.play, 3)

    def _observe(self, result):
        kept = {}
        for host, node in result.outcome.data["nodes"].items():
            part = node["roles"].get("site", {})
            for name, count in part.get("kept_layers", {}).items():
                image = (part["daemons"] | part.get("stopped_daemons", {}))[name]["image"]
                pool = host, part.get("layer_keys", {}).get(name, image)
                kept[pool] = max(count, kept.get(pool, 0))
        self.lost += sum(max(0, count - kept.get(key, 0)) for key, count in self.layers.items() if key[1] == self.image)
        self.layers = kept
        self.instances_seen |= {id(one): one for one in running(self.play).values()}
        numbers = [(host, name.rpartition(".")[2], one.image) for (host, name), one in running(self.play).items()]
        assert len(set(numbers)) == len(numbers), "an instance runs beside its successor"
        self.most_running = max(self.most_running, len(running(self.play)))

    def hosts(self):
        return sorted(host for host, _ in running(self.play))


COUNTS = [1, 2, 5, {"per-node": 1}]


def moved_project(instances):
    """Return a project whose instances are not where a new placement would put them."""
    project = Project(instances)
    if isinstance(instances, int):
        host = project.hosts()[0]
        for action in ("drain_node", "active_node"):
            assert answer_to(project.play, role="_cluster", action=action, node=host)["ok"]
            settle(project.play)
            after(project.play, 0.5)
        assert host not in project.hosts()
    project.lost = project.most_running = 0
    project.instances_seen = {}
    return project


@pytest.mark.parametrize("instances", COUNTS)
def test_a_restart_stops_each_instance_first_and_starts_it_on_its_layer(instances):
    project = moved_project(instances)
    before, hosts, layers = running(project.play), project.hosts(), project.layers
    assert answer_to(project.play, role="site", action="restart", daemon="web")["ok"]
    settle(project.play)
    assert not before.keys() & running(project.play).keys()
    assert (project.hosts(), project.layers, project.lost) == (hosts, layers, 0)
    assert project.most_running == len(hosts)
    assert len(project.instances_seen.keys() - map(id, before.values())) == len(hosts)


def test_a_restart_that_is_reverted_half_way_leaves_the_other_instances_running():
    project = Project(9)
    before = running(project.play)
    assert answer_to(project.play, role="site", action="restart", daemon="web")["ok"]
    next(one for one in project.play.rounds(1) if len(running(project.play).keys() - before.keys()) >= 4)
    untouched = {key: one for key, one in running(project.play).items() if key in before}
    project.act("revert")
    assert running(project.play).keys() == before.keys() and project.lost == 0
    assert untouched and all(running(project.play)[key] is before[key] for key in untouched)


@pytest.mark.parametrize("instances", COUNTS)
def test_a_stopped_service_keeps_its_layers_until_it_is_scaled_to_zero(instances):
    project = moved_project(instances)
    hosts, layers = project.hosts(), project.layers
    project.act("scale", daemon="web", count=0)
    assert (project.hosts(), project.layers) == ([], layers)
    assert answer_to(project.play, role="site", action="scale", daemon="web", count="auto")["ok"]
    settle(project.play)
    assert (project.hosts(), project.lost) == (hosts, 0)
    project.act("scale", daemon="web", count=0)
    project.act("scale", daemon="web", count=0, removes=True)
    assert project.layers == {}


def test_layers_go_with_surplus_instances_a_changed_service_and_the_project():
    project = Project(3)
    project.act("scale", daemon="web", count=2)
    assert sorted(host for host, _ in project.layers) == project.hosts() and project.lost == 1
    project.publish("v2", "site-web.2")
    project.act("start_update", version="v2")
    assert project.layers == {(host, "site-web.2"): 1 for host in project.hosts()}
    project.act("remove")
    assert project.layers == {}


@pytest.mark.parametrize("instances", COUNTS)
def test_a_release_that_does_not_start_costs_no_layer(instances):
    project = moved_project(instances)
    layers = project.layers
    project.publish("v2", "site-web.broken")
    project.play.runtime["site"]["v2"]["role"]["daemons"]["web"]["update-order"] = "stop-first"
    project.act("start_update", version="v2")
    assert (project.layers, project.lost) == (layers, 0)
    assert {one.image for one in running(project.play).values()} == {"site-web.1"}


def test_an_update_that_is_reverted_half_way_returns_to_the_old_layers():
    project = moved_project(5)
    layers = project.layers
    project.publish("v2", "site-web.2")
    project.play.runtime["site"]["v2"]["role"]["update"]["steps"] = [{"share": "60%", "hold": "manual"}]
    project.act("start_update", version="v2")
    assert [one.image for one in running(project.play).values()].count("site-web.2") == 3
    project.act("revert")
    assert (project.layers, project.lost) == (layers, 0)


def test_a_service_that_never_became_ready_keeps_its_layer_in_a_restart():
    project = Project(1, image="site-web.broken")
    layers = project.layers
    project.act("restart", daemon="web")
    assert project.layers == layers != {} and project.lost == 0


def test_a_per_node_service_keeps_its_layer_through_the_drain_of_a_reboot():
    project = Project({"per-node": 1})
    hosts, layers = project.hosts(), project.layers
    for action, expected in (("drain_node", hosts[1:]), ("active_node", hosts)):
        assert answer_to(project.play, role="_cluster", action=action, node=hosts[0])["ok"]
        after(project.play, 1)
        assert (project.hosts(), project.layers, project.lost) == (expected, layers, 0)
    assert answer_to(project.play, role="_cluster", action="drain_node", node=hosts[0])["ok"]
    project.act("scale", daemon="web", count=0, removes=True)
    assert project.layers == {}


@pytest.mark.parametrize("order", [1, -1])
def test_after_a_partition_each_node_keeps_the_layers_of_the_schedule_that_it_has_applied(order):
    state = {"version": "v1", "version_ts": 1, "slots": {"a": {"version": "v1", "daemons": {}}}}
    majority = state | {"place": {"web": {"a": {"n1": 1, "n3": 1}}}}
    minority = state | {"vacancies": {"web": {"n1": 1, "n3": 1}}}
    parents = [Parent(name, 1, {"state": {"site": one}}) for name, one in (("large", majority), ("small", minority))]
    merged = merge_role("site", parents[::order], {"n1": "large", "n3": "small"})
    assert (merged.place, merged.vacancies) == ({"web": {"a": {"n1": 1}}}, {"web": {"n3": 1}})


@pytest.mark.parametrize(("instances", "then"), [*zip(COUNTS, COUNTS, strict=True), (2, 5)])
def test_a_service_that_restarts_with_a_changed_dependency_starts_on_its_layers(instances, then):
    def deploy(version):
        project.publish(version, project.image)
        release = project.play.runtime["site"][version]
        release["daemons"]["web"]["restarts_with"] = ["db"]
        release["daemons"]["db"] = {"image": f"db.{version}", "config": "/c"}
        release["role"]["daemons"]["db"] = {"instances": 0}
        project.act("start_update", version=version)

    project = moved_project(instances)
    deploy("v2")
    before, layers = running(project.play), project.layers
    project.instances = then
    deploy("v3")
    assert project.play.schedule["roles"]["site"]["version"] == "v3"
    assert not before.keys() & running(project.play).keys()
    assert project.layers.keys() >= layers.keys() and project.lost == 0
    assert project.most_running == len(running(project.play))


@pytest.mark.parametrize(("instances", "then"), [*zip(COUNTS, COUNTS, strict=True), (1, 2), (2, 5)])
def test_another_image_with_the_same_key_starts_on_the_layers_and_so_does_its_rollback(instances, then):
    project = moved_project(instances)
    hosts, layers = project.hosts(), project.layers
    project.instances = then
    project.publish("v2", "site-web.2", layer_key=project.image)
    project.act("start_update", version="v2")
    assert {one.image for one in running(project.play).values()} == {"site-web.2"}
    assert project.layers.keys() >= layers.keys() and project.lost == 0
    assert project.most_running == len(running(project.play))
    added = len(running(project.play)) - len(hosts)
    project.act("start_update", version="v1")
    assert {one.image for one in running(project.play).values()} == {project.image}
    assert (sum(project.layers.values()), project.lost) == (len(hosts), added)


@pytest.mark.parametrize("instances", COUNTS)
def test_a_failed_update_that_took_over_layers_returns_them(instances):
    project = moved_project(instances)
    hosts, layers = project.hosts(), project.layers
    project.publish("v2", "site-web.broken", layer_key=project.image)
    project.act("start_update", version="v2")
    assert "v2" in project.play.schedule["roles"]["site"]["failed_versions"]
    assert {one.image for one in running(project.play).values()} == {project.image}
    assert (project.hosts(), project.layers, project.lost) == (hosts, layers, 0)
    assert project.most_running == len(hosts)


def test_a_stopped_service_keeps_its_layers_through_an_update_with_the_same_key():
    project = moved_project(2)
    hosts, layers = project.hosts(), project.layers
    project.act("scale", daemon="web", count=0)
    project.publish("v2", "site-web.2", layer_key=project.image)
    project.act("start_update", version="v2")
    project.act("scale", daemon="web", count=2)
    assert {one.image for one in running(project.play).values()} == {"site-web.2"}
    assert (project.hosts(), project.layers, project.lost) == (hosts, layers, 0)
