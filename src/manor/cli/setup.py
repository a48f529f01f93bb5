"""`manor setup`: install, upgrade and configure the nodes of a cluster over SSH.

    preflight checks -> build and install the package -> write keys and /etc -> wait for the nodes to join

`preflight.py` inspects the machines, `on_node.py` runs on them and writes files, `membership.py` waits. Setup is
idempotent: a second run changes only what differs.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.cli import wireguard
from manor.cli.clusters import DEFAULT, Cluster, Host
from manor.cli.membership import has_leader, in_parallel, remove_node, wait_until_joined
from manor.cli.packages import (
    Package,
    ensure_built,
    find_packages,
    install,
    install_ingress,
    is_downgrade,
    plan_packages,
)
from manor.cli.preflight import Facts, SetupFailed, gather_facts, problems_of
from manor.cli.remote import connect_all
from manor.config.errors import ManorError
from manor.delivery.progress import Display, open_display
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY
from manor.packaging.targets import MACHINES, Target
from manor.verwalter.limits import NODES_MAX

ON_NODE: Final = "exec /usr/lib/manor/bin/python3 -Im manor.cli.on_node"
CONFIGURE_TIMEOUT_S: Final = 1800.0


def main(argv: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(argv)
    display = open_display(as_json=options.json)
    try:
        cluster = Cluster.open(options.cluster, create=True)
        if options.remove:
            for login in options.remove:
                before = cluster.file.hosts
                remove_node(cluster, login, display, dry_run=options.dry_run)
                for host in before:
                    if host not in cluster.file.hosts:
                        wireguard.leave_mesh(cluster, host, display)
            return 0
        return setup(cluster, options, display)
    except ManorError as error:
        print(f"manor setup: {error}", file=sys.stderr)
        return error.exit_status
    except OSError as error:
        print(f"manor setup: {error.filename or 'error'}: {error.strerror}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("manor setup: interrupted; run the same command to resume", file=sys.stderr)
        return 130
    finally:
        display.close()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="manor setup", description="Install, upgrade and configure the nodes of a cluster over SSH."
    )
    add = parser.add_argument
    add("hosts", metavar="[USER@]HOST", nargs="*", help="machines to add; existing nodes are always included")
    add("--etc", metavar="DIR", type=Path, help="copy DIR/{lithos,verwalter,cantal} to /etc of all nodes (remembered)")
    add("--delete", action="store_true", help="also delete files that are not in DIR, except manor's own")
    add("--listen", metavar="INTERFACE", help="interface for cluster traffic (default: the one that ssh reaches)")
    add(
        "--package", metavar="FILE", type=Path, action="append", default=[],
        help="install this package; repeat for each kind of machine (default: build them from this manor)",
    )  # fmt: skip
    add(
        "--default-sandbox", action=argparse.BooleanOptionalAction,
        help="let deployers add projects, which run in a default sandbox (remembered; default: on for new clusters)",
    )  # fmt: skip
    add("--encrypt", action="store_true", help="send all traffic between nodes through WireGuard (remembered)")
    add(
        "--encrypt-network", metavar="CIDR", type=wireguard.parse_network,
        help=f"like --encrypt, with these WireGuard addresses (default: {wireguard.DEFAULT_NETWORK})",
    )  # fmt: skip
    add("--allow-downgrade", action="store_true", help="install even on nodes that have a newer version")
    add("--cluster", metavar="NAME", default=DEFAULT, help="cluster to create or update (default: %(default)s)")
    add("--remove", metavar="HOST", action="append", default=[], help="drain a node and remove it from the cluster")
    add("--dry-run", action="store_true", help="check the machines and show what would be done")
    add("--json", action="store_true", help="print progress as one JSON object per line")
    return parser


def setup(cluster: Cluster, options: argparse.Namespace, display: Display) -> int:
    known = {host.login: host for host in cluster.file.hosts}
    logins = list(dict.fromkeys([*known, *options.hosts]))
    if not logins:
        raise SetupFailed("the cluster has no nodes yet; name them: `manor setup root@HOST...`")
    if len(logins) > max(NODES_MAX, len(known)):
        raise SetupFailed(
            f"{len(logins):,} nodes; a cluster has at most {NODES_MAX:,}; start a second one with `--cluster`"
        )
    if options.etc is not None:
        cluster.file.etc = str(options.etc.absolute())
    etc = etc_files(Path(cluster.file.etc)) if cluster.file.etc is not None else {}
    _refuse_if(connect_all([cluster.remote(login) for login in logins]))
    facts = in_parallel(lambda login: gather_facts(cluster.remote(login), options.listen, display), logins)
    packages = choose_packages(facts, options)
    old = [one for one in facts if one.package and one.package != packages[one.login].version]
    new = [one for one in facts if not one.package]
    if options.default_sandbox is not None:
        cluster.file.default_sandbox = options.default_sandbox
    elif not known:  # it widens what a deployer token can do, so existing nodes never get it unasked
        cluster.file.default_sandbox = not old and not any(one.key for one in facts)
    if len(new) == len(facts) and cluster.file.etc is not None:  # no node can validate the files yet
        validate_locally(Path(cluster.file.etc) / "verwalter")
    mesh = options.encrypt_network or cluster.file.wireguard_network
    cluster.file.wireguard_network = mesh or (wireguard.DEFAULT_NETWORK if options.encrypt else None)
    if options.dry_run:
        if cluster.file.wireguard_network is not None:
            display.say(f"would connect the nodes with WireGuard on {cluster.file.wireguard_network}")
        for one in facts:
            todo = "install" if one in new else f"upgrade from {one.package}" if one in old else "compare its settings"
            display.node(one.login, f"would {todo}")
        return 0

    for one in (*old, *new):
        ensure_built(packages[one.login], display)
    if old:
        members = tuple(known[one.login] for one in facts if one.login in known and one.package and one.key)
        running = replace(cluster, file=msgspec.structs.replace(cluster.file, hosts=members))
        upgrade(running, {one.login: packages[one.login] for one in old}, display)
    in_parallel(lambda one: install(cluster.remote(one.login), one.login, packages[one.login], display), new)
    with_ingress = logins if cluster.file.default_sandbox else []
    added = in_parallel(lambda login: install_ingress(cluster.remote(login), packages[login], display), with_ingress)

    hosts, mesh_changed = connect_hosts(cluster, facts, display, interface_given=bool(options.listen))
    cluster.file.hosts = tuple(hosts)
    cluster.save()
    documents = {host.login: request_for(cluster, host, delete=options.delete) for host in hosts}
    validate_on_node(cluster, hosts[0], documents[hosts[0].login], display)
    configured = in_parallel(lambda host: configure(cluster, host, documents[host.login], display), hosts)
    has_scheduler = cluster.file.default_sandbox or any(path.startswith("verwalter/scheduler/") for path in etc)
    wait_until_joined(cluster, hosts, display, leader=has_scheduler)

    changed = bool(old or new or any(added) or mesh_changed or any(configured))
    for host in hosts:
        display.node(host.login, "ready")
    if not changed:
        display.say("nothing had to be changed")
    option = "" if cluster.name == DEFAULT else f" --cluster {cluster.name}"
    display.say(f"next: `manor deploy{option}` in a project, or `manor pages{option}` for the web UI")
    display.done({"hosts": [host.name for host in hosts], "changed": changed})
    return 0


def _refuse_if(problems: Iterable[str]) -> None:
    if text := "\n".join(problems):
        raise SetupFailed(f"{text}\nnothing was changed")


def choose_packages(facts: Sequence[Facts], options: argparse.Namespace) -> dict[str, Package]:
    """Run the preflight checks, and return the package for each login. It may not be built yet."""
    targets = [Target(one.architecture, one.python) for one in facts if one.architecture in MACHINES and one.python]
    packages = find_packages(options.package) if options.package else plan_packages(targets)
    _refuse_if(problem for one in facts for problem in problems_of(one, facts, packages))
    chosen = {one.login: next(p for p in packages if p.fits(one.architecture, one.python)) for one in facts}
    _refuse_if(
        f"{one.login}: has manor {one.package}, which is newer than {chosen[one.login].version}; "
        "upgrade manor on this machine, or pass --allow-downgrade"
        for one in facts
        if one.package and not options.allow_downgrade and is_downgrade(one.package, chosen[one.login].version)
    )
    return chosen


def upgrade(cluster: Cluster, packages: Mapping[str, Package], display: Display) -> None:
    """Rolling upgrade: a member must rejoin the cluster before the next node is touched."""
    had_leader = has_leader(cluster)
    for login, package in packages.items():
        install(cluster.remote(login), login, package, display)
        if member := [host for host in cluster.file.hosts if host.login == login]:
            wait_until_joined(cluster, member, display, leader=had_leader)


def connect_hosts(
    cluster: Cluster, facts: Sequence[Facts], display: Display, *, interface_given: bool
) -> tuple[list[Host], bool]:
    """Describe all nodes, after joining them with WireGuard if the cluster uses it. The flag says if that changed."""
    known, network = {host.login: host for host in cluster.file.hosts}, cluster.file.wireguard_network
    if network is None:
        return [host_of(one, known.get(one.login), cluster.name, facts) for one in facts], False
    peers, changed = wireguard.join_mesh(cluster, network, facts, display, interface_given=interface_given)
    facts = [replace(one, address=peers[one.login].address) for one in facts]
    hosts = (host_of(one, known.get(one.login), cluster.name, facts) for one in facts)
    return [msgspec.structs.replace(host, wireguard=peers[host.login]) for host in hosts], changed


def host_of(one: Facts, known: Host | None, cluster: str, all_: Sequence[Facts]) -> Host:
    """Describe a node with its daemons' options: its listen address, and the first hosts as gossip seeds."""
    joins = "".join(f" --join {other.address}" for other in list(all_)[:3] if other is not one)
    options = {
        "cantal": f"--host {one.address} --cluster-name {cluster}{joins}",
        "verwalter": f"--host {one.address} --cluster {cluster} --hostname {one.name} --name {one.name}",
    }
    if known is not None and known.address == one.address:
        options["cantal"] = known.options.get("cantal", options["cantal"])  # other seeds are no reason for a restart
    return Host(login=one.login, name=one.name, address=one.address, options=options)


def request_for(cluster: Cluster, host: Host, *, delete: bool) -> dict[str, Any]:
    """Build the `on_node.Request` for a node, creating the cluster's keys and tokens on first use."""
    from manor.trust.keys import generate_key
    from manor.trust.tokens import make_token

    if not (cluster.directory / "tokens.yaml").exists():
        token, entry = make_token("setup", "admin", ttl=None)
        cluster.secret("token", lambda: token + "\n")
        cluster.secret("tokens.yaml", lambda: entry)
    etc = etc_files(Path(cluster.file.etc)) if cluster.file.etc is not None else None
    return {
        "cluster_key": cluster.secret("cluster.key", lambda: generate_key() + "\n"),
        "tokens": cluster.secret("tokens.yaml", str),
        "options": host.options,
        "etc": etc,
        "keys": sandbox_keys(cluster, etc or {}),
        "default_sandbox_key": _default_sandbox_key(cluster) if cluster.file.default_sandbox else None,
        "delete": delete,
        "check_only": False,
    }


def etc_files(directory: Path) -> dict[str, tuple[bytes, bool]]:
    """Map each path below /etc to its content and whether it is executable."""
    files = {}
    for tool in ("lithos", "verwalter", "cantal"):
        for path in sorted((directory / tool).rglob("*")):
            if path.is_file() and not path.name.startswith(".") and not path.name.endswith("~"):
                executable = bool(path.stat().st_mode & 0o100)
                files[path.relative_to(directory).as_posix()] = (path.read_bytes(), executable)
    if not files:
        raise SetupFailed(
            f"{directory}: has no files below `lithos/`, `verwalter/` or `cantal/`; copy those of an example"
        )
    return files


def sandbox_keys(cluster: Cluster, etc: Mapping[str, tuple[bytes, bool]]) -> dict[str, str]:
    """Return the age key of each sandbox that names a key file. All nodes get the same keys."""
    import yaml

    keys = {}
    for path, (content, _) in etc.items():
        if path.startswith("lithos/sandboxes/") and path.endswith(".yaml"):
            try:
                options = yaml.safe_load(content) or {}
            except yaml.YAMLError:
                continue  # `lithos_check` reports it, with its position
            if not isinstance(options, dict):
                continue
            place = options.get("secrets-private-key") or options.get("secrets_private_key")
            if place == DEFAULT_SANDBOX_KEY:  # in a copy of the default sandbox
                keys[place] = _default_sandbox_key(cluster)
            elif isinstance(place, str):
                keys[place] = cluster.secret(f"keys/{Path(path).stem}.key", _make_identity)
    return keys


def _default_sandbox_key(cluster: Cluster) -> str:
    return cluster.secret("keys/default-sandbox.key", _make_identity)


def _make_identity() -> str:
    from pyrage import x25519

    identity = x25519.Identity.generate()
    return f"# public key: {identity.to_public()}\n{identity}\n"


def validate_locally(directory: Path) -> None:
    """Validate verwalter's files on this machine, before anything is installed."""
    from manor.verwalter.config_check import find_problems

    if (directory / "scheduler").is_dir():
        _refuse_if(find_problems(directory))


def validate_on_node(cluster: Cluster, host: Host, document: dict[str, Any], display: Display) -> None:
    """Validate the new files with lithos and verwalter on one node, before any is replaced."""
    if document["etc"] is not None or cluster.file.default_sandbox:
        display.node(host.login, "checking the files for /etc")
        result = run_on_node(cluster, host, document | {"check_only": True})
        if cluster.file.default_sandbox and not result.get("knows_default_sandbox"):
            display.say("this package is too old for the default sandbox; after an upgrade, pass --default-sandbox")
            cluster.file.default_sandbox = False
            cluster.save()


def configure(cluster: Cluster, host: Host, document: dict[str, Any], display: Display) -> bool:
    """Apply the configuration to a node, and return whether anything changed."""
    display.node(host.login, "configuring")
    result = run_on_node(cluster, host, document)
    for line in result["left_alone"]:
        display.say(f"{host.login}: {line}")
    return bool(result["changed"])


def run_on_node(cluster: Cluster, host: Host, document: dict[str, Any]) -> dict[str, Any]:
    response = cluster.remote(host).run(ON_NODE, data=msgspec.json.encode(document), timeout_s=CONFIGURE_TIMEOUT_S)
    result: dict[str, Any] = msgspec.json.decode(response)
    if result["problems"]:
        outcome = "\nno file was replaced" if document["check_only"] else ""
        raise SetupFailed("\n".join(f"{host.login}: {line}" for line in result["problems"]) + outcome)
    return result
