"""Compare the nodes with the model. Each check yields findings: an invariant and a message.

`divergence` has those that the cluster may take some time to clear. The others must never occur.
"""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.deploy.provision.forgetting import read_view
from tests.chaos.nodes import NotApplicable
from tests.sequences.checkout import SECRET
from tests.sequences.engines import find_rows, find_undeleted
from tests.sequences.model import LOCAL_ROWS, SERVICES, Invariant, Violation, is_in_memory, project_name, token_name

REVOKED_CHECKED = 3  # the latest ones; ten wrong tokens would block a name
SAMPLE_EVERY_S = 0.2


@contextlib.contextmanager
def sampling(check):
    """Keep calling `check` in a thread. Its Violation is raised at the end, in place of any that it has caused."""
    done = threading.Event()

    def sample():
        while not done.wait(SAMPLE_EVERY_S):
            check()

    with ThreadPoolExecutor(1) as pool:
        sampler = pool.submit(sample)
        try:
            yield
        finally:
            done.set()
            sampler.result()


def never_starting(bed, node, services, reason):
    """Watch a node that is about to boot."""

    def check():
        with contextlib.suppress(NotApplicable):  # it is still off
            if started := services & bed.services(node):
                raise Violation((Invariant.BOOT, f"{node} started {sorted(started)} {reason}"))

    return sampling(check)


def require_fresh(key, volume, response, node):
    """Raises Violation unless a response has exactly the rows that were written, and no deleted file."""
    served = find_rows(response.encode())
    if missing := volume.rows - served:
        message = f"{key} was served through {node} with {len(served)} rows, without {sorted(missing)[:5]}"
        raise Violation((Invariant.FRESHNESS, message))
    if extra := served - volume.rows - volume.unconfirmed - LOCAL_ROWS:
        message = f"{key} was served through {node} with rows of another copy: {sorted(extra)[:5]}"
        raise Violation((Invariant.FRESHNESS, message))
    if undeleted := find_undeleted(response):
        raise Violation((Invariant.DELETIONS, f"{key} has {sorted(undeleted)[:5]} again"))


def lost_rows(bed, model):
    for key, volume in model.volumes.items():
        if volume.home is None or volume.is_destroyed:
            continue
        if is_in_memory(key) and volume.home in model.running and _runs_server(bed, volume.home, key):
            continue  # its responses are checked
        if missing := volume.rows - bed.stored_rows(volume.home, key):
            yield Invariant.DURABILITY, f"{len(missing)} rows of {key} are not on the disk of {volume.home}"


def _runs_server(bed, node, key):
    return any(f"{project_name(key)}/{service}" in bed.services(node) for service in SERVICES)


def needless_restarts(before, after, may_stop):
    """`may_stop` has names of nodes and services, and pairs of both."""
    running = {(instance.boot, instance.pid) for instance in after}
    for instance in sorted(before):
        is_excused = not may_stop.isdisjoint({instance.node, instance.service, (instance.node, instance.service)})
        if (instance.boot, instance.pid) not in running and not is_excused:
            yield Invariant.RESTARTS, f"{instance.name} on {instance.node} was stopped"


def divergence(run):
    for check in (_credentials, _cluster, _services, _containers):
        try:
            yield from check(run)
        except (ManorError, OSError) as error:
            yield Invariant.RESULTS, f"a running member does not respond: {error}"


def _credentials(run):
    bed, model = run.bed, run.model
    for node in sorted(model.up):
        if bed.cluster_keys(node) & model.retired_keys:
            yield Invariant.CREDENTIALS, f"{node} accepts a cluster key that was rotated out"
        for port in (VERWALTER_PORT, CANTAL_PORT):
            for token in (*model.valid_tokens, *model.revoked_tokens[-REVOKED_CHECKED:]):
                status = bed.agent(node, token, port).ask("GET", "/v1/status").status
                if status not in ((200,) if token in model.valid_tokens else (401, 429)):
                    kind = "valid" if token in model.valid_tokens else "revoked"
                    yield Invariant.CREDENTIALS, f"{node}:{port}: {status} for the {kind} token {token_name(token)}"


def _cluster(run):
    model = run.model
    if not model.has_majority:
        return
    statuses = [run.observe(node).get("/v1/status") for node in sorted(model.up)]
    views = {((status["leader"] or {}).get("hostname"), status["schedule_id"]) for status in statuses}
    leader, _ = next(iter(views))
    if len(views) > 1 or leader not in model.up:
        yield Invariant.RESULTS, f"the nodes do not share one leader and schedule: {views}"
        return
    view = read_view(run.observe(leader))
    found = {name: (node.state, node.mode.mode) for name, node in view.nodes.items()}
    expected = {
        name: ("alive" if name in model.up else "dead", "drain" if name in model.drained else "active")
        for name in model.members
    }
    if found != expected:
        yield Invariant.RESULTS, f"the nodes are {found}, not {expected}"
    for key, volume in model.volumes.items():
        pin = view.pins.get(key)
        if pin is None or not pin.confirmed or pin.lock is not None:
            yield Invariant.DURABILITY, f"{key} is locked or has no node: {pin}"
        elif volume.home is None and pin.exists and pin.host in model.up:
            volume.home = pin.host
        elif pin.host != volume.home:
            yield Invariant.DURABILITY, f"{key} is pinned to {pin.host}, not {volume.home}"
    for name, role in run.observe(leader).get("/v1/roles").items():
        if role.get("update"):
            yield Invariant.RESULTS, f"{name} is still being updated"


def _containers(run):
    """Databases run on their volume's node and nowhere else, and machines that have left run nothing."""
    model = run.model
    if not model.has_majority:
        return
    instances = run.bed.instances(model.running)
    for project in model.projects.values():
        own = [instance for instance in instances if project_name(instance.service) == project.name]
        hosts = sorted(instance.node for instance in own if instance.service != project.web)
        is_wanted = project.is_deployed and model.is_available(project.key)
        expected = [model.volumes[project.key].home] * project.count if is_wanted else []
        if hosts != expected:
            invariant = Invariant.FRESHNESS if hosts else Invariant.DURABILITY
            yield invariant, f"{project.database} runs on {hosts}, not on {expected}"
        hosts = [instance.node for instance in own if instance.service == project.web]
        if model.active and (len(hosts) != project.is_deployed or not model.active.issuperset(hosts)):
            yield Invariant.RESULTS, f"{project.name}/web runs on {hosts}"


def _services(run):
    bed, model = run.bed, run.model
    for project in model.deployed:
        volume = model.volumes[project.key]
        version = project.release.version
        must_serve = model.is_available(project.key) and (model.has_majority or volume.home in model.current)
        for node in sorted(model.current) if must_serve and project.count else ():
            if (served := bed.request_rows(node, project.name)) is None:
                yield Invariant.DURABILITY, f"{project.key} is not served through {node}"
            else:
                require_fresh(project.key, volume, served, node)
        for node in sorted(model.up) if model.has_majority and model.active else ():
            if (page := bed.request_page(node, project.name)) != [str(version), SECRET]:
                yield Invariant.RESULTS, f"{project.name} shows {page} through {node}, not version {version}"
