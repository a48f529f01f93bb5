"""Steps that add, remove and break nodes. `plan.py` says when each is possible."""

from concurrent.futures import ThreadPoolExecutor

from tests.sequences import bystander, invariants
from tests.sequences.access_steps import note_token
from tests.sequences.model import NODES
from tests.waiting import NODE_ERRORS, wait_until

HEARS_WITHIN_S = 200


def create(run, step):
    """Set up a new cluster on the machines up to the step's."""
    model, nodes = run.model, NODES[: NODES.index(step.node) + 1]
    with ThreadPoolExecutor() as pool:
        list(pool.map(run.bed.boot, nodes))
    model.running |= set(nodes)
    run.once("setup", "--package", run.bed.package, *nodes)
    model.members |= set(nodes)
    note_token(run)
    run.observer_token = run.once("token", "create", "observer", "--role", "viewer").stdout.strip()
    bystander.deploy(run)


def setup(run, step):
    """It leaves out members that are down."""
    with run.writing():
        run.manor("setup", "--package", run.bed.package, statuses=(0, 1) if run.model.down else (0,))


def add(run, step):
    """Add a machine that is new, or that was removed, forgotten or reinstalled."""
    model = run.model
    with run.writing():
        if step.node not in model.running:
            run.bed.boot(step.node)
        run.manor("setup", "--package", run.bed.package, step.node)
    model.members.add(step.node)
    model.running.add(step.node)
    for nodes in (model.forgotten, model.reinstalled):
        nodes.discard(step.node)
    run.require(step.node in run.observe().get("/v1/nodes"), f"{step.node} is not a member")


def remove(run, step):
    """It may refuse if a volume is in the way, and must then change nothing."""
    bed, model, node = run.bed, run.model, step.node
    moving = model.volumes_on(node)
    is_obstructed = any(bed.copies(key, model.up) != {node} for key in moving)
    may_refuse = is_obstructed or not all(map(model.is_available, model.volumes))
    statuses = (1,) if model.members == {node} else (0, 1) if may_refuse else (0,)
    with run.writing():
        done = run.manor("node", "remove", node, statuses=statuses)
    if done.returncode == 1 and 1 in statuses and bed.file(node, "/etc/manor/cluster.key").exists():
        return
    model.leave(node)
    run.may_stop.add(node)
    for key in moving:
        model.volumes[key].home = None
    for path in ("/etc/manor/cluster.key", "/etc/manor/cluster.json", "/var/lib/verwalter/backups"):
        run.require(not bed.file(node, path).exists(), f"{node} still has {path}")
    run.require(not bed.instances([node]), f"{node} still runs containers")


def abandon(run, step):
    """Remove a node with its volumes. They are used again if it is added again before a restore."""
    with run.writing():
        run.manor("node", "remove", step.node, "--abandon-volumes")
    run.model.leave(step.node)
    run.may_stop.add(step.node)


def forget(run, step):
    """Give up a dead node, or all dead ones if there is no majority. Giving up a volume takes consent."""
    model = run.model
    nodes = [step.node] if model.has_majority else sorted(model.down)
    if model.volumes_on(*nodes):
        refusal = run.once("node", "forget", *nodes, statuses=(1,)).stdout
        run.require(all(key in refusal for key in model.volumes_on(*nodes)), f"a volume is not named:\n{refusal}")
    with run.writing():
        run.manor("node", "forget", *nodes, "--yes")
    model.forgotten |= set(nodes) - model.reinstalled
    for node in nodes:
        model.leave(node)


def drain(run, step):
    model = run.model
    with run.writing():
        run.manor("node", "drain", step.node)
    model.drained.add(step.node)
    run.may_stop |= {(step.node, f"{name}/web") for name in model.projects}
    pinned = {service for key in model.volumes_on(step.node) for service in model.database_of(key)}
    left = {instance.service for instance in run.bed.instances([step.node])} - pinned - {bystander.SERVICE}
    run.require(not left, f"{step.node} still runs {left}")


def activate(run, step):
    with run.writing():
        run.manor("node", "activate", step.node)
    run.model.drained.discard(step.node)


def kill(run, step):
    run.power_off(step.node)
    run.model.running.discard(step.node)
    run.model.current.discard(step.node)
    run.may_stop.add(step.node)


def boot(run, step):
    """A forgotten machine must hear that it is, also if it has missed a key rotation."""
    model, node = run.model, step.node
    model.running.add(node)
    unwanted = model.unwanted_on(node) if model.has_majority else set()
    with invariants.never_starting(run.bed, node, unwanted, "at its boot, which was stopped or moved meanwhile"):
        run.bed.boot(node)
        if node in model.forgotten:
            agent = run.observe(node)
            wait_until(
                lambda: node in agent.get("/v1/status")["forgotten_nodes"],
                f"{node} to hear that it is forgotten",
                within_s=HEARS_WITHIN_S,
                tolerate=NODE_ERRORS,
            )
        run.settle()


def reinstall(run, step):
    """Erase the disk of a machine that is off."""
    model = run.model
    run.bed.erase(step.node)
    model.reinstalled |= {step.node} & model.members
    model.forgotten.discard(step.node)
    for key in model.volumes_on(step.node):
        model.volumes[key].is_destroyed = True
