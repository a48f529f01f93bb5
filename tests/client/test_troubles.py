"""Every command that waits for the cluster, in every trouble. A new command fails here until it has a row.

Whatever happens, a command ends, says within 10 s what it waits for, exits with 0 only if it has had its effect, says
after a failure whether it has changed something, and can be repeated.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pkgutil import resolve_name

import pytest

from manor import cli
from manor.cli.runner import INTERRUPTED
from tests.client.troubled_cluster import LEADER, QUERIED, WORKER, TroubledCluster
from tests.client.troubled_nodes import VOLUME, add_ingress, add_room, add_volume, serves_on

SAYS_WITHIN_S = 10


@dataclass(frozen=True)
class Row:
    arguments: str
    has_effect: Callable[[TroubledCluster], bool]
    says_changed: str | None = None  # in its output after a failure, if it has changed something
    after: str = ""  # the command that comes first
    prepare: Callable[[TroubledCluster], object] = lambda _: None
    needs_worker: bool = True  # it cannot succeed while verwalter is stopped on the services' node
    needs_root: bool = False
    says_waiting: str = "waiting"


def runs(**states):
    return lambda cluster: all(cluster.states(service) == wanted for service, wanted in states.items())


def is_restarted(cluster):
    return [
        (instance.process, instance.state) for instance in cluster.view().instances if instance.daemon == "app"
    ] == [("app-b", "ready")]


def has_run(cluster):
    """A dependency that need not be healthy only gets a warning if it cannot start."""
    return cluster.started == [[] if "warning: queue is not ready" in cluster.output else ["ready"]]


def is_drained(cluster):
    return serves_on(cluster, "app") == [(LEADER, "ready")] and cluster.states("app") == ["ready"]


def is_moved(cluster):
    return cluster.disks == {LEADER} and serves_on(cluster, "db") == [(LEADER, "ready")]


def shows_maintenance(cluster):
    return cluster.in_maintenance[LEADER] == cluster.in_maintenance[WORKER] == ["shop/app"]


def runs_image(image):
    return lambda cluster: cluster.images() == {image} and "ready" in cluster.states("app")


def deploy_twice(cluster):
    """A repeated rollback could then go too far."""
    for _ in range(2):
        assert cluster.manor("deploy --no-build") == 0, cluster.output
        cluster.advance(30)
        cluster.build()


def stop_soon(cluster):
    """Someone else stops the service."""
    cluster.at(cluster.time + 20, lambda: cluster.play.act(role="shop", action="scale", daemon="app", count=0))


ROWS = {
    "deploy": Row("--no-build", runs_image("image2"), "the rollout of shop", says_waiting=f"starting on {WORKER}"),
    "rollback": Row(
        "",
        runs_image("image2"),
        "the rollback of shop to",
        prepare=deploy_twice,
        says_waiting=f"starting on {WORKER}",
    ),
    "scale": Row("app=2 queue=0", runs(app=["ready"] * 2, queue=[]), "shop/app is set to 2 instances"),
    "stop": Row("", runs(app=[], queue=[]), "shop/app is marked as stopped"),
    "start": Row("app", runs(app=["ready"]), "shop/app is set to the file's count", after="stop app"),
    "kill": Row("app", runs(app=[]), "shop/app is marked as stopped", needs_root=True),
    "restart": Row("app", is_restarted, "the restart of shop/app continues"),
    "down": Row("--yes", runs(app=[], queue=[]), "shop is removed from the schedule"),
    "remove": Row("shop", runs(app=[], queue=[]), "shop is removed from the schedule"),
    "wait": Row("app", runs(app=[]), prepare=stop_soon),
    "run": Row("shop/task", has_run, "shop/queue is set", after="stop queue", needs_worker=False, needs_root=True),
    "node drain": Row(WORKER, is_drained, f"{WORKER} takes no instances", prepare=add_room),
    "volumes move": Row(
        f"{VOLUME} {LEADER}",
        is_moved,
        f"{VOLUME}: the nodes go on with a move",
        prepare=add_volume,
        says_waiting=f"copying the data ({LEADER}, {WORKER})",
        needs_root=True,
    ),
    "maintenance": Row("on app", shows_maintenance, "shop: maintenance is set to on", prepare=add_ingress),
}

# Any other command needs a row. A name covers its subcommands.
WITHOUT_A_ROW = {
    "need no cluster": "init, up, config, package, demo, completion",
    "do not wait for the cluster": "releases, ps, logs, exec, top, cp, tunnel, pages, status, doctor, login, encrypt,"
    " node list, node activate",
    "need programs on the nodes, and are tested with real ones": "setup, storage, backup, token, key, sandbox,"
    " push, alerts, node reboot, node start-services, node remove, node forget, volumes save, volumes promote,"
    " volumes remove",
    "share the waits of `volumes move` or of `maintenance`": "volumes load, volumes wait, volumes cancel, certificate",
}


def interrupt(cluster):
    cluster.before_sleep = cluster.after_change = lambda: None
    raise KeyboardInterrupt


def midway(cluster, event):
    """Let something happen once the command has changed the cluster, or waits."""
    cluster.after_change = cluster.before_sleep = event


@dataclass(frozen=True)
class Trouble:
    cause: Callable[[TroubledCluster], object]
    status: Callable[[Row], object]  # that the command must have; FAILS is any but 0
    names_worker: bool = False  # by 10 s, or else in its error


FAILS = object()
TROUBLES = {
    "none": Trouble(lambda _: None, lambda _: 0),
    "no leader": Trouble(lambda cluster: setattr(cluster, "has_leader", False), lambda _: FAILS),
    "the leader is lost": Trouble(
        lambda cluster: midway(cluster, lambda: setattr(cluster, "has_leader", False)), lambda _: FAILS
    ),
    "the queried node is cut off": Trouble(
        lambda cluster: midway(cluster, lambda: cluster.cut_off(QUERIED)), lambda _: 0
    ),
    "the queried node loses power": Trouble(
        lambda cluster: midway(cluster, lambda: cluster.powered_off.add(QUERIED)), lambda _: 0
    ),
    "a stopped verwalter": Trouble(
        lambda cluster: cluster.stop_verwalter(WORKER), lambda row: FAILS if row.needs_worker else 0, names_worker=True
    ),
    "a slow start and stop": Trouble(
        lambda cluster: vars(cluster).update(start_s=400, stop_s=400), lambda _: 0, names_worker=True
    ),
    "Ctrl-C while it waits": Trouble(
        lambda cluster: setattr(cluster, "before_sleep", lambda: interrupt(cluster)), lambda _: INTERRUPTED
    ),
    "Ctrl-C before the response": Trouble(
        lambda cluster: midway(cluster, lambda: interrupt(cluster)), lambda _: INTERRUPTED
    ),
    "a viewer's token": Trouble(
        lambda cluster: setattr(cluster, "may_act", False), lambda row: FAILS if row.says_changed else 0
    ),
    "no root": Trouble(lambda cluster: setattr(cluster, "has_root", False), lambda row: FAILS if row.needs_root else 0),
}
REFUSALS = ("no leader", "a viewer's token", "no root")


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys):
    """The project is deployed, and its next image is built."""
    cluster = TroubledCluster(tmp_path, monkeypatch, capsys)
    cluster.monkeypatch = monkeypatch
    cluster.started = []  # for each container of `manor run`: the states of its dependency
    monkeypatch.setattr(
        "manor.cli.projects.run._run_container", lambda *_: cluster.started.append(cluster.states("queue")) or 0
    )
    cluster.build()
    assert cluster.manor("deploy --no-build --no-follow") == 0, cluster.output
    cluster.advance(30)
    cluster.build()
    return cluster


@pytest.mark.parametrize("trouble_name", TROUBLES)
@pytest.mark.parametrize("command", ROWS)
def test_a_command_in_trouble(cluster, command, trouble_name):
    row, trouble = ROWS[command], TROUBLES[trouble_name]
    words = f"{command} {row.arguments}"
    if row.after:
        assert cluster.manor(row.after) == 0, cluster.output
    row.prepare(cluster)
    trouble.cause(cluster)

    status = cluster.manor(words)

    output = cluster.output
    assert status != 0 if trouble.status(row) is FAILS else status == trouble.status(row), output
    early = "\n".join(line for at, line in cluster.lines if at <= SAYS_WITHIN_S)
    if cluster.took_s > SAYS_WITHIN_S:
        assert "waiting" in early or row.says_waiting in early, f"it is silent: {cluster.lines}"
    if trouble.names_worker and (status != 0 or cluster.took_s > 60):
        assert WORKER in early, f"it does not name the node: {cluster.lines}"
    if status == 0:
        assert row.has_effect(cluster), output
        return
    if trouble_name in REFUSALS:
        assert cluster.changes == []
    if row.says_changed:
        assert (row.says_changed in output) == bool(cluster.changes), output

    if trouble_name == "a stopped verwalter":
        assert cluster.manor(words) != 0, f"its repetition succeeds: {cluster.output}"
    midway(cluster, lambda: None)
    cluster.heal()
    cluster.advance(60)
    if not (command == "restart" and row.has_effect(cluster)):  # each restart is another one
        assert cluster.manor(words) == 0, cluster.output
    assert row.has_effect(cluster), cluster.output


def command_names():
    for name, (entry_point, _) in cli.SUBCOMMANDS.items():
        subcommands = getattr(resolve_name(entry_point), "subcommands", ())
        yield from [f"{name} {subcommand.name}" for subcommand in subcommands] or [name]


def test_every_command_has_a_row_or_a_reason_to_need_none():
    exempt = {name for names in WITHOUT_A_ROW.values() for name in names.split(", ")}
    names = set(command_names())
    assert sorted(name for name in names - ROWS.keys() if exempt.isdisjoint({name, name.split()[0]})) == []
    assert ROWS.keys() | exempt <= names | cli.SUBCOMMANDS.keys()
    assert exempt.isdisjoint({*ROWS, *(name.split()[0] for name in ROWS)})
