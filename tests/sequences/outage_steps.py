"""Steps in which a node is silent for a while. Each begins and ends with all members up; `plan.py` says when."""

import contextlib
import json
import re
import socket
import time

from msgspec.structs import replace

from manor.host.kernel import namespaces
from tests.sequences import backup_steps, bystander, node_steps, project_steps, volume_steps
from tests.sequences.engines import REQUEST_TIMEOUT_S
from tests.sequences.invariants import never_starting, require_fresh
from tests.sequences.model import Invariant, Violation, project_name
from tests.sequences.postgres import Connection

HELD_FOR_S = 5  # a database is watched for so long after the stateless services of its node are ready
UNLOCKED_WITHIN_S = 80  # a node is declared dead after 15 s, and TCP's keepalive gives up after 120 s
CLOCKS_DIFFER_BY_S = 6  # an earlier write to a stale copy is not reported
STALE_ROW = "row-stale"
WORKER_UNIT = "manor-transfer@.service"


def cut_off_and_restore(run, step):
    """The volume's node loses the others, but not its clients or SSH. It reboots after a restore elsewhere."""
    key, home = _volume(run, step)
    backup_steps.back_up_volumes(run, [key])
    with _cut_off(run, key):
        backup_steps.restore(run, replace(step, subject=key, node=min(run.model.active - {home})))
        _require_fenced(run, key, home)
        run.bed.kill(home)
        _boot_alone(run, home)
        _require_fenced(run, key, home)


def cut_off_and_fail_to_restore(run, step):
    """A restore elsewhere fails after its fence. The node serves every row again, while it is still cut off."""
    bed, model = run.bed, run.model
    key, home = _volume(run, step)
    target = min(model.active - {home})
    backup_steps.back_up_volumes(run, [key])
    run.write_rows([model.projects[step.subject]])
    with _cut_off(run, key):
        bed.nodes[target].run("systemctl", "mask", "--runtime", WORKER_UNIT)
        words = ["backup", "restore", key, "--node", target, "--yes", "--from-cluster", "this", "--at", "now"]
        output = run.once(*words, statuses=(1,)).stdout
        bed.nodes[target].run("systemctl", "unmask", "--runtime", WORKER_UNIT)
        run.require("run again" in output and "nothing was changed" not in output, output)
        failure = f"{home} does not serve {key} after the failed restore"
        response = _require_rows(run, Invariant.DURABILITY, failure, home, step.subject)
        require_fresh(key, model.volumes[key], response, home)


def cut_off_and_promote(run, step):
    """The same with a stale copy, whose node may have been fenced for this volume before."""
    key, home = _volume(run, step)
    with _cut_off(run, key):
        target = min(run.bed.copies(key, run.model.active - {home}))
        volume_steps.promote(run, replace(step, subject=key, node=target))
        _require_fenced(run, key, home)


def partition(run, step):
    """The volume's node hears the others, and refuses SSH. After a restore elsewhere, it takes a write and a backup."""
    bed, model = run.bed, run.model
    key, home = _volume(run, step)
    backup_steps.back_up_volumes(run, [key])
    with _cut_off(run, key, is_one_way=True):
        with bed.filtering([home], "input", "tcp dport 22 reject with tcp reset"):
            backup_steps.restore(run, replace(step, subject=key, node=min(model.active - {home})))
        time.sleep(CLOCKS_DIFFER_BY_S)
        response = bed.request_rows(home, step.subject, STALE_ROW)
        run.require(response is not None, f"{home} no longer serves its copy")
        backup_steps.remove_abandoned_locks(run)
        request = json.dumps({"operation": "back-up", "volume": key})
        script = 'echo "$0" | /usr/lib/manor/bin/python3 -Im manor.cli.node_calls backup'
        response = json.loads(bed.nodes[home].run("sh", "-c", script, request))
        run.require(response["snapshots"], f"{home} took no backup: {response}")
    failure = f"no problem says that {home} has written to {key}"
    run.require_soon(Invariant.FENCING, failure, lambda: _reports_stale_write(run, key, home))


def _volume(run, step):
    """Return the key and the node of the volume that the step's project uses."""
    key = run.model.projects[step.subject].key
    return key, run.model.volumes[key].home


def _require_rows(run, invariant, failure, node, project, **deadline):
    """Return the text of a project's rows, which may be empty, once a node serves them."""

    def responses():
        rows = run.bed.request_rows(node, project)
        return [] if rows is None else [rows]

    return run.require_soon(invariant, failure, responses, **deadline)[0]


def _reports_stale_write(run, key, node):
    problems = run.observe().get("/v1/problems")["problems"]
    return any(
        (problem["kind"], problem["subject"]) == ("stale_copy_written", key) and node in problem["nodes"]
        for problem in problems
    )


@contextlib.contextmanager
def _cut_off(run, key, *, is_one_way=False):
    """Separate a volume's node from the other members, and wait until they have declared the volume lost."""
    bed, model = run.bed, run.model
    home = model.volumes[key].home
    others = model.members - {home}
    model.current = model.current - {home}
    _excuse_outage(run, home)
    with contextlib.ExitStack() as rules:
        rules.enter_context(bed.filtering(others, "prerouting", f"ip saddr {bed.cluster.address(home)} drop"))
        if not is_one_way:
            rules.enter_context(bed.filtering(others, "postrouting", f"ip daddr {bed.cluster.address(home)} drop"))
        run.require_soon(Invariant.RESULTS, f"{key} is not listed as lost", lambda: _is_lost(run, key))
        yield
    database = model.database_of(key) if model.volumes[key].home != home else set()
    run.require_soon(
        Invariant.FENCING, f"{home} still runs {database}", lambda: database.isdisjoint(bed.services(home))
    )


def _excuse_outage(run, *nodes):
    run.may_stop |= {*nodes, *(project.web for project in run.model.projects.values())}


def _is_lost(run, key):
    return any(volume["name"] == key and volume["lost"] for volume in backup_steps.list_volumes(run))


def _require_fenced(run, key, node):
    if run.bed.request_rows(node, project_name(key), STALE_ROW) is not None:
        raise Violation((Invariant.FENCING, f"{node} acknowledged a write to {key}, although SSH reaches it"))


def stop_while_off(run, step):
    """Stop a database while its node is off. The node boots, and then the database is started again."""
    project = run.model.projects[step.subject]
    _, home = _volume(run, step)
    _excuse_outage(run, home)
    node_steps.kill(run, replace(step, node=home))
    run.settle()
    run.once("stop", project.database)
    project.count = 0
    node_steps.boot(run, replace(step, node=home))
    project_steps.start(run, step)


def boot_without_leader(run, step):
    """All nodes lose power, and the volume's boots alone. Of three or more, it serves only after an override."""
    bed, model = run.bed, run.model
    key, home = _volume(run, step)
    _excuse_outage(run, *model.members)
    for node in model.members:
        run.power_off(node)
    model.current = set()
    _boot_alone(run, home)
    if len(model.members) > 2:
        status = run.once("status", statuses=(1, 3, 4)).stdout
        command = re.search(rf"manor (node \S+ {home})\b", status)
        run.require(command, f"the status names no command for {home}:\n{status}")
        run.once(*command[1].split(), "--yes")
    failure = f"{home} does not serve {key}"
    response = _require_rows(run, Invariant.BOOT, failure, home, step.subject)
    require_fresh(key, model.volumes[key], response, home)
    for node in model.members - {home}:
        bed.boot(node)


def _boot_alone(run, node):
    """Boot a node that will find no leader, and wait for its stateless service."""
    bed, model = run.bed, run.model
    databases = {project.database for project in model.deployed if len(model.members) > 2}

    def is_ready():
        return any(instance.ready and instance.service == bystander.SERVICE for instance in bed.instances([node]))

    with never_starting(bed, node, databases, f"without a leader, in a cluster of {len(model.members)}"):
        bed.boot(node)
        run.require_soon(Invariant.BOOT, f"{node} has not started {bystander.SERVICE}", is_ready)
        time.sleep(HELD_FOR_S)


def kill_client(run, step):
    """Another node loses power while a client on it has locked the table."""
    bed, model = run.bed, run.model
    project = model.projects[step.subject]
    _, home = _volume(run, step)
    node = min(model.members - {home})
    address = (bed.cluster.address(home), project.application.db_port)
    namespace = f"/proc/{bed.nodes[node].pid}/ns/net"
    connected = namespaces.in_network_namespace(namespace, lambda: socket.create_connection(address, REQUEST_TIMEOUT_S))
    with contextlib.closing(Connection(connected)) as client:
        client.query("begin; lock table rows")
        _excuse_outage(run, node)
        node_steps.kill(run, replace(step, node=node))
    failure = f"a client on the dead {node} keeps {project.key} locked"
    _require_rows(run, Invariant.DEAD_CLIENTS, failure, home, project.name, within_s=UNLOCKED_WITHIN_S)
    node_steps.boot(run, replace(step, node=node))
