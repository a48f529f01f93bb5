"""`manor node`: list, drain, activate, reboot, remove and forget nodes, and start their services after a boot."""

from __future__ import annotations

import contextlib

from msgspec import Struct, to_builtins

from manor.cli.confirmation import confirm, report_hazards
from manor.cli.nodes.drain import rebalancing_notice, wait_for_moves
from manor.cli.nodes.removal import NodeRemoval, change_node, find_host, require_host
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.deploy.client.conditions.nodes import drains_within_s
from manor.deploy.client.killed_servers import warning_of_kills
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment.execute.silent_nodes import describe_silence
from manor.deploy.deployment.nodes.drain import Tie, describe_residents, host_writers, runs_on
from manor.deploy.provision.forgetting import read_view
from manor.deploy.provision.members import refresh_members
from manor.model.cluster_actions import ActivateNode, DrainNode
from manor.model.responses import Status


class NodeRow(Struct, frozen=True, kw_only=True):
    """One entry of `manor node list --json`."""

    name: str
    # The state is one of those in `/v1/nodes`, or `forgotten`, or `unknown` if there is no leader.
    state: str
    mode: str | None = None
    leader: bool = False
    address: str | None = None
    instances: int | None = None
    volumes: list[str] = []
    reboot_pending: bool = False


def _list(context: Context) -> None:
    status = context.agent.get("/v1/status", Status)
    view = read_view(context.agent)
    leader = None if status.leader is None else status.leader.hostname
    nodes = [
        NodeRow(
            name=name,
            state="unknown" if leader is None and node.state == "unmanaged" else node.state,
            mode="drained" if node.mode.drained else node.mode.mode,
            leader=name == leader,
            address=node.address,
            instances=node.instances if node.report is not None and node.state != "dead" else None,
            volumes=view.volumes_on(name),
            reboot_pending=node.reboot_pending,
        )
        for name, node in sorted(view.nodes.items())
    ]
    nodes += [
        NodeRow(name=name, state="forgotten", volumes=view.volumes_on(name))
        for name in status.forgotten_nodes
        if name not in view.nodes
    ]
    rows = [
        (
            node.name,
            f"{node.state} (leader)" if node.leader and len(nodes) > 1 else node.state,
            node.mode or "-",
            node.address or "-",
            "-" if node.instances is None else str(node.instances),
            ", ".join(node.volumes) or "-",
        )
        for node in nodes
    ]
    context.print_listing(to_builtins(nodes), ("NODE", "STATE", "MODE", "ADDRESS", "INSTANCES", "VOLUMES"), rows)


def _node_name(context: Context, name: str) -> str:
    host = find_host(context.cluster, name)
    return host.name if host is not None and host.address else name


def _drain(context: Context) -> None:
    agent = context.agent
    name = _node_name(context, context.options.node)
    hazards = [
        f"{service} moves, but what it has written to host paths stays on {name}; constrain it to that node"
        for service in host_writers(context.connection.view(needs_leader=True), name)
    ]
    if (refusal := report_hazards(hazards, context.note)) and not context.options.yes:
        confirm(refusal=refusal)
    with warning_of_kills(context.connection, context.note):
        change_node(agent, DrainNode(node=name))
        staying = [] if context.options.no_wait else wait_for_moves(agent, name)
    stuck = [resident for resident in staying if resident.tie not in (Tie.VOLUME, Tie.HOST_PATH, Tie.GLOBAL)]
    if stuck:
        raise ManorError(
            f"{name} is not drained, and keeps {describe_residents(stuck)}; "
            f"make room on another node, or end the drain with `manor node activate {name}`"
        )
    if volumes := read_view(agent).volumes_on(name):
        print(f"{name} is draining, but the services of {', '.join(volumes)} stay; `manor volumes move` moves them")
    elif tied := [resident for resident in staying if resident.tie is Tie.HOST_PATH]:
        print(f"{name} is draining, but keeps {describe_residents(tied)}; a constraint for another node moves one")
    elif context.options.no_wait:
        print(f"{name} is draining")
    else:
        print(f"{name} is drained; `manor node activate {name}` lets it take instances again")
    view = ClusterView.fetch(agent)
    if silence := describe_silence(view, [name]):
        warn(silence)
    if runs := runs_on(view, name):
        warn(f"a drain moves no job or one-off container, and {name} still runs {', '.join(runs)}")


def _activate(context: Context) -> None:
    name = _node_name(context, context.options.node)
    print(change_node(context.agent, ActivateNode(node=name)))
    # The node is already active, so a failure to fetch the notice does not fail the command.
    with contextlib.suppress(ManorError):
        if notice := rebalancing_notice(context.agent, name):
            print(notice)


def _reboot(context: Context) -> None:
    from manor.cli.nodes.reboot import RollingReboot

    options = context.options
    if bool(options.nodes) == options.all:
        context.usage_error("name the nodes to reboot, or give --all")
    cluster = context.cluster
    refresh_members(cluster)
    hosts = [require_host(cluster, name) for name in options.nodes] or cluster.file.hosts
    within_s = options.timeout or drains_within_s(context.connection.view().projects.values())
    RollingReboot(cluster, context.display, within_s, confirmed=options.yes, force=options.force).run(hosts)


def _start_services(context: Context) -> None:
    from manor.cli.nodes.start import start_services

    cluster = context.cluster
    for host in [require_host(cluster, name) for name in context.options.nodes]:
        start_services(cluster.remote(host), host.name, confirmed=context.options.yes, cluster=cluster)


def _remove(context: Context) -> None:
    options = context.options
    refresh_members(context.cluster, removed=[_node_name(context, options.node)])
    removal = NodeRemoval(context.cluster, context.display, options.yes, options.abandon_volumes)
    removal.remove(require_host(context.cluster, options.node))


def _forget(context: Context) -> None:
    names = list(dict.fromkeys(_node_name(context, name) for name in context.options.nodes))
    refresh_members(context.cluster, leaving=names, removed=names)
    NodeRemoval(context.cluster, context.display, context.options.yes).forget(names)


def _node_argument(parser: Parser) -> None:
    parser.add_argument("node", metavar="NODE", help="a node's name or login")


def _drain_arguments(parser: Parser) -> None:
    _node_argument(parser)
    parser.add_argument("--no-wait", action="store_true", help="return before the instances have moved")
    parser.add_argument("--yes", action="store_true", help="also move services that write to host paths")


def _reboot_arguments(parser: Parser) -> None:
    parser.add_argument("nodes", metavar="NODE", nargs="*", help="a node's name or login")
    parser.add_argument("--all", action="store_true", help="reboot every node, the leader last")
    parser.add_argument("--yes", action="store_true", help="do not ask before services pause")
    text = "also interrupt jobs and updates, pause what finds no room, and move services that write to host paths"
    parser.add_argument("--force", action="store_true", help=text)
    text = "how long each step may take (default: 600, or more if services start or stop slowly)"
    parser.add_argument("--timeout", type=float, metavar="SECONDS", help=text)


def _start_arguments(parser: Parser) -> None:
    parser.add_argument("nodes", metavar="NODE", nargs="+", help="a node's name or login")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _remove_arguments(parser: Parser) -> None:
    _node_argument(parser)
    text = "leave its volumes and backups on its disk; their services wait for a restore"
    parser.add_argument("--abandon-volumes", action="store_true", help=text)
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _forget_arguments(parser: Parser) -> None:
    parser.add_argument("nodes", metavar="NODE", nargs="+", help="a node that is gone for good")
    parser.add_argument("--yes", action="store_true", help="accept the stated risks without asking")


_JSON_HELP = "print the list as JSON"
main = Command(
    "node",
    "List the cluster's nodes, or manage one.",
    _list,
    json=_JSON_HELP,
    interrupted="no node was changed",
    subcommands=[
        Command("list", "list the nodes with their state and volumes", _list, json=_JSON_HELP, aliases=["ls"]),
        Command("drain", "move its instances to other nodes", _drain, _drain_arguments),
        Command("activate", "let it take instances again", _activate, _node_argument),
        Command("reboot", "drain, reboot, test and activate nodes, one at a time", _reboot, _reboot_arguments),
        Command(
            "start-services", "after a boot, start its services without a leader", _start_services, _start_arguments
        ),
        Command("remove", "move its volumes, drain it, and wipe its keys and backups", _remove, _remove_arguments),
        Command("forget", "give up dead nodes, even if the majority was lost with them", _forget, _forget_arguments),
    ],
)
