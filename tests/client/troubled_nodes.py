"""What the commands for nodes, volumes and the ingress need of a `TroubledCluster`: disks, workers and nginx."""

import msgspec

from manor.model.ingress.routes import declared_routes
from manor.volume_operations import submission
from manor.volume_operations.access import VolumeAccess
from manor.volumes.operation import Milestone, Phase, read_operations
from tests.client.troubled_cluster import LEADER, WORKER
from tests.verwalter.scheduler.simulated_cluster import edit_input

VOLUME = "store/data"
COPY_MS = 20_000
_MILESTONES = {
    Phase.STOPPING: Milestone.PREPARED,
    Phase.SEALING: Milestone.SEALED,
    Phase.COMMITTING: Milestone.SEALED,
    Phase.SWAPPING: Milestone.SWAPPED,
    Phase.CLEANING: Milestone.CLEANED,
}


def add_room(cluster):
    """Let the services run on the leader too."""
    cluster.play.machines[LEADER].facts = cluster.play.machines[WORKER].facts


def serves_on(cluster, service):
    instances = cluster.view().instances
    return [(instance.node, instance.state) for instance in instances if instance.daemon == service]


def add_volume(cluster):
    """Deploy `store`, whose volume is on the worker. `cluster.disks` lists the nodes that have it."""
    cluster.disks = {WORKER}

    def report(document):
        cluster.stop_s = min(cluster.stop_s, 200)  # the leader gives an operation up after five minutes
        progress = {}
        for id, operation in read_operations(cluster.play.schedule).items():
            is_copied = cluster.play.now - operation.phase_ts >= COPY_MS
            stage = _MILESTONES.get(operation.phase, Milestone.PREPARED if is_copied else Milestone.STARTED)
            progress[id] = {"stage": stage.value}
            if operation.phase == Phase.SWAPPING:
                cluster.disks = {operation.steps[0].target}
        for name, node in document["nodes"].items():
            node["report"]["volume_operations"] = progress
            node["report"]["sandboxes"].get("store", {})["volumes"] = ["data"] * (name in cluster.disks)

    def on_node(_access, node, operation, _key):
        cluster.run_script(node, operation)
        return {"state": "present" if node in cluster.disks else "absent", "size": "1", "available": "9" * 12}[
            operation
        ]

    def note_change(change):
        if change["action"] != "check_volume_move":
            note_any_action(change)

    note_any_action = cluster._note_change
    cluster._note_change = note_change
    database = {"volumes": ["data"], "placement": {"require": ["work"]}}
    role = {"update": {"up-timeout": 1000}, "daemons": {"db": database}}
    cluster.play.runtime["store"] = {"v1": {"daemons": {"db": {"image": "db.1"}}, "role": role}}
    edit_input(cluster.play, report)
    cluster.monkeypatch.setattr(VolumeAccess, "on_node", on_node)
    cluster.monkeypatch.setattr(submission, "_START", lambda remote, _order: remote.run("start-transfer"))
    cluster.advance(60)
    add_room(cluster)
    cluster.advance(60)


def add_ingress(cluster):
    """Give `shop/app` a domain. `cluster.in_maintenance` has the services for which each node shows the page."""
    cluster.in_maintenance = {}
    routes = msgspec.to_builtins(declared_routes("shop/app", {"domains": ["shop.test:80"]}))
    plain_routes = cluster.routes

    def apply():
        services = [f"shop/{name}" for name in cluster.view().project("shop").maintenance_services]
        for name, node in cluster.view().nodes.items():
            if name not in cluster.unmanaged and node.state == "alive":
                cluster.in_maintenance[name] = services
        cluster.at(cluster.time + 15, apply)

    def with_ingress(node):
        plain = plain_routes(node)

        def nodes():
            listed = msgspec.to_builtins(plain["/v1/nodes"]())
            for name, info in listed.items():
                if info["report"] is not None:
                    info["report"]["ingress"] = {"in_maintenance": cluster.in_maintenance[name]}
            return listed

        schedule = {"data": plain["/v1/schedule"]()["data"] | {"network": {"ingress": routes}}}
        return plain | {"/v1/nodes": nodes, "/v1/schedule": lambda: schedule}

    cluster.routes = with_ingress
    apply()
