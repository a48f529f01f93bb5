"""Which entries of a service without `restart` tell lithos to leave it stopped after an error."""

import pytest

from manor.lithos.process_config import parse_processes
from manor.verwalter.render.deployer import variables_of_node
from manor.verwalter.render.protocol import BUILT_IN
from manor.verwalter.render.templates import ScheduleLookups, Templates
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, running, settle, simulate

TEMPLATES = Templates(BUILT_IN / "lithos", BUILT_IN)


class Project:
    def __init__(self, instances=1, *, stops_on_error=True):
        self.play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 3}}")
        self.instances = instances
        self.boot = "first"
        self.reported = {}
        edit_input(self.play, self._report)
        self.publish("v1", stops_on_error=stops_on_error)
        settle(self.play)

    def _report(self, document):
        for node in document["nodes"].values():
            if node.get("report"):
                node["report"]["boot_id"] = self.boot
                for instance in node["report"]["instances"].values():
                    instance.update(self.reported)

    def publish(self, version, **record):
        self.play.runtime.setdefault("site", {})[version] = {
            "daemons": {"seed": {"image": "seed", "named_ports": ["80/tcp"], **record}},
            "role": {"daemons": {"seed": {"instances": self.instances}}},
        }

    def act(self, action, role="site", **options):
        assert answer_to(self.play, role=role, action=action, **options)["ok"]
        after(self.play, 1)

    def leave(self, event):
        host, _ = min(running(self.play))
        if event == "drain":
            self.act("drain_node", role="_cluster", node=host)
        else:
            self.play.machines[host].off_since = self.play.now
        after(self.play, 3)

    def boots(self):
        """Return the values of `stop-on-error` that lithos reads on all nodes."""
        found = set()
        for host, node in self.play.schedule["nodes"].items():
            if node["roles"].get("site", {}).get("daemons"):
                variables = variables_of_node(self.play.schedule, host)["site"]
                text = TEMPLATES.render("processes.yaml.j2", variables, ScheduleLookups({}, {}, None))
                found |= {entry.stop_on_error for entry in parse_processes(text.encode(), host).value.values()}
        return found


def test_an_error_is_final_only_in_the_boot_in_which_a_user_has_started_it():
    project = Project()
    project.boot = "second"
    after(project.play, 1)
    assert project.boots() == {"first"}
    project.act("restart", daemon="seed")
    assert project.boots() == {"second"}


@pytest.mark.parametrize("instances", [1, 3])
@pytest.mark.parametrize("event", ["drain", "death"])
def test_a_service_that_has_moved_is_restarted(instances, event):
    project = Project(instances)
    assert project.boots() == {"first"}
    project.leave(event)
    assert project.boots() == {None}


@pytest.mark.parametrize("event", ["drain", "death"])
def test_a_failed_command_does_not_move_although_it_names_a_port(event):
    project = Project()
    project.reported = {"state": "failed"}
    project.leave(event)
    assert project.boots() == set()


def test_what_has_listened_once_stays_a_server():
    project = Project()
    for listening in (True, False):
        project.reported = {"listening": listening, "overlay_address": "10.1.0.2"}
        after(project.play, 1)
        assert project.boots() == {None}


def test_a_script_that_opens_a_port_for_nobody_is_no_server():
    project = Project()
    project.publish("v2", stops_on_error=True, named_ports=[], image="other")
    project.act("start_update", version="v2")
    settle(project.play)
    project.reported = {"listening": True, "overlay_address": "10.1.0.2"}
    after(project.play, 1)
    assert project.boots() == {"first"}


def test_a_stored_release_gets_the_rule_at_its_next_deployment_without_a_restart():
    project = Project(stops_on_error=False)
    before = running(project.play)
    assert project.boots() == {None}
    project.publish("v2", stops_on_error=True)
    project.act("start_update", version="v2")
    assert project.boots() == {"first"}
    assert all(running(project.play)[key] is process for key, process in before.items())
