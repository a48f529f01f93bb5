"""A project's new volumes go to the node of its others, unless constraints or room forbid it."""

import pytest

from manor.model.schedule_parts import Schedule
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, running, settle, simulate

NODES = ("n1", "n2", "n3")
PROJECTS = ("shop", "blog", "wiki", "mail", "chat", "forum")  # the name breaks ties between nodes


class Cluster:
    """Three nodes with 4 units of memory each. A service is given as its volume, and its daemon's options."""

    def __init__(self, project):
        self.project = project
        self.play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 3, capacity: {memory: 4}}}")
        self.disks = {host: {} for host in NODES}  # project -> its volumes there
        edit_input(self.play, self._report_volumes)

    def deploy(self, project=None, *, commands=(), is_compose=True, **services):
        project = project or self.project
        versions = self.play.runtime.setdefault(project, {})
        version = f"v{len(versions) + 1}"
        versions[version] = {
            "daemons": {name: {"image": name, **process} for name, (process, _) in services.items()},
            "commands": {name: {"image": name, "named_volumes": [name]} for name in commands},
            "role": {
                "daemons": {name: options for name, (_, options) in services.items()},
                "commands": {name: {} for name in commands},
            },
        }
        if is_compose:
            versions[version] |= {"project": {"name": project, "kind": "compose"}, "container_format": 2}
        if version != "v1":
            assert answer_to(self.play, role=project, action="start_update", version=version)["ok"]

    def settle(self):
        """Return the node of each volume, once all instances are ready."""
        settle(self.play)
        return self.volumes()

    def volumes(self, project=None):
        prefix = f"{project or self.project}/"
        pins = Schedule(self.play.schedule).pins
        return {key.removeprefix(prefix): pin.host for key, pin in pins.items() if key.startswith(prefix)}

    def hosts(self, name):
        return sorted(host for host, instance in running(self.play) if instance.startswith(f"{self.project}/{name}-"))

    def _report_volumes(self, document):
        for key, pin in Schedule(self.play.schedule).pins.items():
            project, _, volume = key.partition("/")
            if pin.confirmed:
                self.disks[pin.host].setdefault(project, set()).add(volume)
        for host, node in document["nodes"].items():
            for project, sandbox in node["report"]["sandboxes"].items():
                sandbox["volumes"] = sorted(self.disks[host].get(project, ()))


def service(volume=None, *, memory=None, shipped=None, on=None, **options):
    if memory:
        options["resources"] = {"memory": memory}
    if on:
        options["placement"] = {"require": [on]}
    return {"named_volumes": [volume] if volume else [], "shipped_volumes": [shipped] if shipped else []}, options


@pytest.fixture(params=PROJECTS[:3])
def cluster(request):
    return Cluster(request.param)


@pytest.fixture
def home(cluster):
    """The node of a deployed database."""
    cluster.deploy(db=service("rows"))
    return cluster.settle()["rows"]


def test_the_volumes_of_services_and_jobs_share_a_node(cluster):
    web = service("uploads", after=["db"], instances=2)
    cluster.deploy(db=service("rows"), queue=service("messages"), web=web, commands=["report"])
    volumes = cluster.settle()
    assert volumes == dict.fromkeys(("messages", "report", "rows", "uploads"), volumes["rows"])


def test_different_projects_spread():
    cluster = Cluster("shop")
    for project in PROJECTS:
        cluster.deploy(project, db=service("rows"), web=service("uploads"))
    cluster.settle()
    hosts = [host for project in PROJECTS for host in set(cluster.volumes(project).values())]
    assert sorted(hosts) == sorted(NODES * 2)


def test_a_running_service_moves_to_the_others_when_it_gets_a_volume(cluster, home):
    cluster.deploy(db=service("rows"), web=service())
    cluster.settle()
    cluster.deploy(db=service("rows"), web=service("uploads"), queue=service("messages"))
    assert cluster.settle() == dict.fromkeys(("messages", "rows", "uploads"), home)


@pytest.mark.parametrize(("is_compose", "instances"), [(False, 1), (True, 2)])
def test_a_service_that_may_have_anonymous_volumes_stays_with_them(cluster, home, is_compose, instances):
    web = service(on=f"!host={home}", instances=instances)
    cluster.deploy(db=service("rows"), web=web, is_compose=is_compose)
    cluster.settle()
    before = cluster.hosts("web")
    cluster.deploy(db=service("rows"), web=service("uploads"), is_compose=is_compose)
    assert cluster.settle()["uploads"] in before


def test_a_volume_that_is_found_on_a_disk_attracts_the_new_ones(cluster):
    cluster.disks["n3"][cluster.project] = {"uploads"}
    cluster.deploy(db=service("rows"), web=service("uploads"))
    assert cluster.settle() == {"rows": "n3", "uploads": "n3"}


def test_a_volume_that_is_restored_before_the_deployment_attracts_the_new_ones(cluster):
    answer_to(cluster.play, role="_cluster", action="pin_volume", volume=f"{cluster.project}/uploads", node="n3")
    cluster.deploy(db=service("rows"), web=service("uploads"))
    assert cluster.settle() == {"rows": "n3", "uploads": "n3"}


def test_a_shipped_directory_is_first_written_beside_the_volumes(cluster):
    cluster.deploy(db=service("rows"), web=service(shipped="uploads"))
    assert [cluster.settle()["rows"]] == cluster.hosts("web")


def test_a_job_that_may_write_to_a_shipped_directory_runs_beside_the_volumes(cluster):
    cluster.deploy(db=service("rows"), commands=["export"])
    cluster.play.runtime[cluster.project]["v1"]["commands"]["export"] = {"image": "export", "shipped_volumes": ["out"]}
    home = cluster.settle()["rows"]
    assert answer_to(cluster.play, role=cluster.project, action="run", command="export")["ok"]
    assert list(cluster.play.schedule["jobs"]) == [home]


def test_constraints_choose_the_node_for_all(cluster):
    web = service("uploads", on="!host=n1")
    cluster.deploy(cache=service("keys"), db=service("rows", on="!host=n2"), web=web)
    assert cluster.settle() == dict.fromkeys(("keys", "rows", "uploads"), "n3")


def test_they_join_a_service_that_can_run_on_one_node_only(cluster):
    cluster.deploy(db=service("rows"), proxy=service(on="host=n2"))
    assert cluster.settle() == {"rows": "n2"}


@pytest.mark.parametrize("rule", ["require", "not-with", "port"])
def test_replicas_with_a_volume_each_can_be_kept_apart(cluster, rule):
    first, second = {
        "require": ({"on": "host=n1"}, {"on": "!host=n1"}),
        "not-with": ({"placement": {"not-with": [f"{cluster.project}/second"]}}, {}),
        "port": ({"ports": {"port": "5432"}}, {"ports": {"port": "5432"}}),
    }[rule]
    cluster.deploy(first=service("a", **first), second=service("b", **second), web=service("uploads"))
    volumes = cluster.settle()
    assert volumes["a"] != volumes["b"]
    assert volumes["uploads"] in (volumes["a"], volumes["b"])


def test_what_has_no_room_goes_elsewhere_although_it_starts_later(cluster):
    web = service("uploads", memory=1, instances=3, after=["db"])
    cluster.deploy(db=service("rows", memory=2), queue=service("messages", memory=2), web=web)
    volumes = cluster.settle()
    assert volumes["rows"] == volumes["messages"] != volumes["uploads"]


def test_a_constrained_service_gets_its_room_first(cluster, home):
    web = service("uploads", memory=3, on=f"host={home}")
    cluster.deploy(db=service("rows"), cache=service("keys", memory=3), web=web)
    volumes = cluster.settle()
    assert volumes["uploads"] == home != volumes["keys"]


@pytest.mark.parametrize("neighbor", ["aaa", "zzz"])
def test_the_node_has_room_for_all_volumes_beside_other_projects(cluster, neighbor):
    cluster.deploy(neighbor, app=service(memory=2, instances=2, on="!host=n3"))
    cluster.settle()
    cluster.deploy(db=service("rows", memory=2), web=service("uploads", memory=2))
    assert cluster.settle() == {"rows": "n3", "uploads": "n3"}


def test_a_service_without_a_volume_leaves_the_room_to_those_that_need_it(cluster):
    web = service("uploads", memory=2, after=["db"])
    cluster.deploy(app=service(memory=1, instances=3), db=service("rows", memory=2), web=web)
    volumes = cluster.settle()
    assert volumes["rows"] == volumes["uploads"] not in cluster.hosts("app")


def test_a_new_volume_waits_for_its_image_on_that_node(cluster, home):
    cluster.play.images[home] = {"web"}
    cluster.deploy(db=service("rows"), web=service("uploads"))
    after(cluster.play, 0.2)
    assert cluster.volumes() == {"rows": home}
    cluster.play.images.clear()
    assert cluster.settle() == {"rows": home, "uploads": home}


def test_a_new_volume_waits_for_the_end_of_maintenance(cluster, home):
    answer_to(cluster.play, role="_cluster", action="maintenance_node", node=home)
    cluster.deploy(db=service("rows"), web=service("uploads"))
    assert f"manor node activate {home}" in str(after(cluster.play, 0.5).outcome.data["roles"][cluster.project])
    answer_to(cluster.play, role="_cluster", action="active_node", node=home)
    assert cluster.settle() == {"rows": home, "uploads": home}


@pytest.mark.parametrize("fate", ["dead", "drained"])
def test_new_volumes_avoid_a_node_that_is_dead_or_drained_and_the_old_ones_stay(cluster, home, fate):
    if fate == "dead":
        cluster.play.machines[home].off_since = cluster.play.now
    else:
        answer_to(cluster.play, role="_cluster", action="drain_node", node=home)
    after(cluster.play, 1)
    cluster.deploy(db=service("rows"), web=service("uploads"), queue=service("messages"))
    after(cluster.play, 0.5)
    volumes = cluster.volumes()
    assert volumes["rows"] == home != volumes["uploads"] == volumes["messages"]


@pytest.mark.parametrize(("memory", "has_room"), [(2, True), (3, False)])
def test_the_check_of_a_move_tells_whether_the_services_fit(memory, has_room):
    cluster = Cluster("shop")
    cluster.deploy("other", app=service(memory=memory, on="host=n1"))
    cluster.deploy(web=service("uploads", memory=1, instances=2, on="!host=n3"))
    assert cluster.settle()
    response = answer_to(cluster.play, role="_cluster", action="check_volume_move", volume="shop/uploads", node="n1")
    assert response["has_room"] == has_room


def stop_lithos(cluster, stopped):
    def report(document):
        for host, node in document["nodes"].items():
            node["report"]["supervisor_stopped"] = host in stopped

    edit_input(cluster.play, report)


@pytest.mark.parametrize("working", NODES)
def test_no_volume_or_instance_goes_to_a_node_whose_lithos_is_stopped(cluster, working):
    stop_lithos(cluster, set(NODES) - {working})
    cluster.deploy(db=service("rows"), web=service(instances=3))
    assert cluster.settle() == {"rows": working}
    assert cluster.hosts("web") == [working] * 3


def test_a_new_volume_waits_for_lithos_on_the_node_of_the_others(cluster, home):
    stopped = {home}
    stop_lithos(cluster, stopped)
    cluster.deploy(db=service("rows"), web=service("uploads"))
    after(cluster.play, 0.5)
    assert cluster.volumes() == {"rows": home} and cluster.hosts("db") == [home]
    assert f"{home}, which does not run lithos" in str(cluster.play.schedule["roles"][cluster.project])
    stopped.clear()
    assert cluster.settle() == {"rows": home, "uploads": home}
