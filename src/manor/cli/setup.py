"""`manor setup`: make machines into nodes of a cluster. Start reading here.

    look at every host, change nothing -> install the package -> configure -> /etc -> join, and wait until all is well

What happens on a machine is in two files: a shell script looks (there may be no Python yet), and `on_node.py`, which
the package brings, writes. Run again, it changes only what differs.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from manor.cli.clusters import CANTAL_PORT, DEFAULT, VERWALTER_PORT, Cluster, Host, Remote, RemoteFailed, act
from manor.cli.packages import Package, find_packages, install
from manor.config.errors import ManorError
from manor.delivery.progress import Display, open_display
from manor.http.client import Client, ClientError

T = TypeVar("T")

CLOCK_WARNING_S: Final = 2.0
CLOCK_REFUSED_S: Final = 60.0
DISK_MIB_MIN: Final = 500
JOINED_WITHIN_S: Final = 60.0
LEADER_WITHIN_S: Final = 60.0
FORGOTTEN_WITHIN_S: Final = 120.0
DRAINED_WITHIN_S: Final = 600.0
POLL_S: Final = 0.5
PORTS: Final = {CANTAL_PORT: "cantal", VERWALTER_PORT: "verwalter"}
ON_NODE: Final = "exec /usr/lib/manor/bin/python3 -Im manor.cli.on_node"

# Prints NAME=VALUE lines. Works on a machine that has nothing but Debian.
LOOK: Final = r"""
. /etc/os-release
echo "system=$ID ${VERSION_ID:-}"
echo "systemd=$([ -d /run/systemd/system ] && echo yes || echo no)"
echo "architecture=$(dpkg --print-architecture 2>/dev/null || uname -m)"
echo "python=$(dpkg-query -W -f '${Version}' python3 2>/dev/null)"
echo "free_mib=$(df -Pm /var /usr | awk 'NR > 1 && (!least || $4 < least) { least = $4 } END { print least }')"
echo "time=$(date +%s.%N)"
echo "name=$(hostname)"
[ -s /etc/machine-id ] || systemd-machine-id-setup >/dev/null 2>&1 || true
echo "machine_id=$(cat /etc/machine-id)"
echo "package=$(dpkg-query -W -f '${db:Status-Status} ${Version}' manor 2>/dev/null | sed -n 's/^installed //p')"
echo "half_installed=$(dpkg-query -W -f '${db:Status-Status}' manor 2>/dev/null | grep -c ^half || true)"
echo "key=$(sha256sum /etc/manor/cluster.key 2>/dev/null | cut -c1-8)"
if [ -n "$1" ]; then
    address="$(ip -o -4 address show dev "$1" | awk '{ sub("/.*", "", $4); print $4; exit }')"
else
    address="$(echo "${SSH_CONNECTION:-}" | cut -d' ' -f3)"
fi
echo "address=$address"
for file in /proc/net/tcp /proc/net/tcp6; do
    awk 'NR > 1 && $4 == "0A" { n = split($2, part, ":"); print "listening=" part[n] }' $file 2>/dev/null || true
done
"""


class Refused(ManorError):
    """10.0.0.2: its clock is 300 s off; `apt install systemd-timesyncd` would be right"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What a machine is like before anything is changed."""

    login: str
    system: str
    systemd: bool
    architecture: str
    python: str  # such as 3.11; empty without
    free_mib: int
    clock_off_s: float
    name: str
    machine_id: str
    package: str  # version, empty without
    half_installed: bool  # an earlier try was interrupted
    key: str  # of what is in the cluster's key file, a digest
    address: str
    listening: frozenset[int]


def main(argv: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(argv)
    display = open_display(as_json=options.json)
    try:
        cluster = Cluster.open(options.cluster, create=True)
        if options.remove:
            for login in options.remove:
                remove(cluster, login, display)
            return 0
        return setup(cluster, options, display)
    except ManorError as error:
        print(f"manor setup: {error}", file=sys.stderr)
        return error.exit_status
    except KeyboardInterrupt:
        print("manor setup: interrupted; the same command goes on where this one stopped", file=sys.stderr)
        return 130
    finally:
        display.close()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="manor setup", description="Make machines into nodes of a cluster, by SSH.")
    add = parser.add_argument
    add("hosts", metavar="[USER@]HOST", nargs="*", help="new machines; without any, those of the cluster")
    add("--etc", metavar="DIR", type=Path, help="files for /etc of all nodes: `lithos/`, `verwalter/`, `cantal/`")
    add("--delete", action="store_true", help="remove from /etc what DIR does not have")
    add("--listen", metavar="INTERFACE", help="whose address the others reach (default: where sshd was reached)")
    add(
        "--package", metavar="FILE", type=Path, action="append", default=[],
        help="once for each kind of machine (default: the newest that `make deb` has built)",
    )  # fmt: skip
    add("--cluster", metavar="NAME", default=DEFAULT, help="(default: %(default)s)")
    add("--remove", metavar="HOST", action="append", default=[], help="drain a node and take it out of the cluster")
    add("--dry-run", action="store_true", help="look at the machines and say what would be done")
    add("--json", action="store_true", help="one JSON object a line")
    return parser


def setup(cluster: Cluster, options: argparse.Namespace, display: Display) -> int:
    known = {host.login: host for host in cluster.file.hosts}
    logins = [*known, *(login for login in dict.fromkeys(options.hosts) if login not in known)]
    if not logins:
        raise Refused("no host is named, and the cluster has none yet; `manor setup root@HOST...` would be right")
    packages = find_packages(options.package)
    facts = side_by_side(lambda login: look(cluster.remote(login), options.listen, display), logins)
    problems = [problem for one in facts for problem in problems_of(one, facts, packages)]
    if problems:
        raise Refused("\n".join(problems) + "\nnothing was changed")
    if options.etc is not None:
        cluster.file.etc = str(options.etc.absolute())
    package_for = {one.login: next(p for p in packages if p.fits(one.architecture, one.python)) for one in facts}
    old = [one for one in facts if one.package and one.package != package_for[one.login].version]
    new = [one for one in facts if not one.package]
    if len(new) == len(facts) and cluster.file.etc is not None:  # nobody there could read the files yet
        check_here(Path(cluster.file.etc) / "verwalter")
    if options.dry_run:
        for one in facts:
            todo = "install" if one in new else f"upgrade from {one.package}" if one in old else "compare its settings"
            display.node(one.login, f"would {todo}")
        return 0
    changed = bool(old or new)
    side_by_side(lambda one: install(cluster.remote(one.login), one.login, package_for[one.login], display), new)
    hosts = [host_of(one, known.get(one.login), cluster.name, facts) for one in facts]
    cluster.file.hosts = tuple(hosts)
    cluster.save()
    documents = [document_for(cluster, host, delete=options.delete) for host in hosts]
    led = bool(old) and _leads_already(cluster)
    for host, one in zip(hosts, facts, strict=True):
        if one in old:  # the next one only when this one is back and well
            install(cluster.remote(one.login), one.login, package_for[one.login], display)
            wait_well(cluster, [host], display, leader=led)
    check_first(cluster, hosts[0], documents[0], display)  # by the package that will read them
    pairs = list(zip(hosts, documents, strict=True))
    told = side_by_side(lambda pair: configure(cluster, pair[0], pair[1], display), pairs)
    changed |= any(told)
    scheduled = cluster.file.etc is not None and (Path(cluster.file.etc) / "verwalter/scheduler").is_dir()
    wait_well(cluster, hosts, display, leader=scheduled)
    for host in hosts:
        display.node(host.login, "ready")
    if not changed:
        display.say("nothing had to be changed")
    display.say("`manor pages` shows the cluster, `manor deploy` in a project brings a site to it")
    display.done({"hosts": [host.name for host in hosts], "changed": changed})
    return 0


def side_by_side(work: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
    """For all hosts at once. The first error is raised when all have ended."""
    listed = list(items)
    with ThreadPoolExecutor(max(1, len(listed))) as pool:
        futures = [pool.submit(work, item) for item in listed]
    failures = [str(error) for future in futures if isinstance(error := future.exception(), ManorError)]
    if failures:
        raise Refused("\n".join(failures))
    return [future.result() for future in futures]


# --- look -------------------------------------------------------------------------------------------------------------


def look(remote: Remote, interface: str | None, display: Display) -> Facts:
    display.node(remote.login, "looking")
    began = time.time()
    return parse_facts(remote.login, remote.run(LOOK, interface or ""), (began + time.time()) / 2)


def parse_facts(login: str, text: str, now: float) -> Facts:
    lines = [line.partition("=") for line in text.splitlines() if "=" in line]
    found = {name: value for name, _, value in lines}
    return Facts(
        login=login,
        system=found["system"],
        systemd=found["systemd"] == "yes",
        architecture=found["architecture"],
        python=".".join(found["python"].split(".")[:2]),
        free_mib=int(found["free_mib"] or 0),
        clock_off_s=float(found["time"].removesuffix("%N")) - now,  # not every `date` knows parts of a second
        name=found["name"],
        machine_id=found["machine_id"],
        package=found["package"],
        half_installed=found["half_installed"] == "1",
        key=found.get("key", ""),
        address=found["address"],
        listening=frozenset(int(value, 16) for name, _, value in lines if name == "listening"),
    )


def problems_of(one: Facts, all_: Sequence[Facts], packages: Sequence[Package]) -> Iterable[str]:
    """Each with the remedy."""
    distribution, _, version = one.system.partition(" ")
    if distribution != "debian" or (version and int(version.partition(".")[0]) < 12):  # none: newer than any
        yield f"{one.login}: runs {one.system}; Debian 12 or newer is needed"
    elif not any(package.fits(one.architecture, one.python) for package in packages):
        kinds = " and ".join(sorted({f"Python {package.python} on {package.architecture}" for package in packages}))
        yield (
            f"{one.login}: has Python {one.python or '-'} on {one.architecture}, the package is for {kinds}; "
            f"`make deb` on a machine like it builds another one, and --package adds it"
        )
    if not one.systemd:
        yield f"{one.login}: systemd does not run there; boot it with systemd"
    if one.free_mib < DISK_MIB_MIN and not one.package:
        yield f"{one.login}: {one.free_mib} MiB are free; at least {DISK_MIB_MIN} are needed"
    if abs(one.clock_off_s) > CLOCK_REFUSED_S:
        yield f"{one.login}: its clock is {one.clock_off_s:+.0f} s off; let `systemd-timesyncd` or chrony set it"
    if not one.address:
        yield f"{one.login}: no IPv4 address to listen at; name its interface by --listen"
    for other in all_:
        if other.login < one.login and other.machine_id == one.machine_id:
            yield (
                f"{one.login}: has the machine id of {other.login}, as copies have; "
                "`rm /etc/machine-id && systemd-machine-id-setup`, then reboot it"
            )
        if other.login < one.login and other.name == one.name:
            yield f"{one.login}: is called {one.name}, as {other.login} is; `hostnamectl hostname NAME` names it"
    if not one.package and not one.half_installed:
        for port in sorted(PORTS.keys() & one.listening):
            yield f"{one.login}: port {port} is taken, which {PORTS[port]} needs; stop what listens there"


# --- configure --------------------------------------------------------------------------------------------------------


def host_of(one: Facts, known: Host | None, cluster: str, all_: Sequence[Facts]) -> Host:
    """With the daemons' options: they listen for others at one address, and find each other by the first hosts'."""
    joins = "".join(f" --join {other.address}" for other in list(all_)[:3] if other is not one)
    options = {
        "cantal": f"--host {one.address} --cluster-name {cluster}{joins}",
        "verwalter": f"--host {one.address} --cluster {cluster} --hostname {one.name} --name {one.name}",
    }
    if known is not None and known.address == one.address:
        options["cantal"] = known.options.get("cantal", options["cantal"])  # whom it joined does not matter any more
    return Host(login=one.login, name=one.name, address=one.address, options=options)


def document_for(cluster: Cluster, host: Host, *, delete: bool) -> dict[str, Any]:
    """Everything that a node is told; equal on all of them but for their own options."""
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
        "delete": delete,
        "check_only": False,
    }


def etc_files(directory: Path) -> dict[str, tuple[bytes, bool]]:
    """Path below /etc -> content, and whether it can be executed."""
    files = {}
    for room in ("lithos", "verwalter", "cantal"):
        for path in sorted((directory / room).rglob("*")):
            if path.is_file() and not path.name.startswith(".") and not path.name.endswith("~"):
                executable = bool(path.stat().st_mode & 0o100)
                files[path.relative_to(directory).as_posix()] = (path.read_bytes(), executable)
    if not files:
        raise Refused(f"{directory}: has no files below `lithos/`, `verwalter/` or `cantal/`; copy those of an example")
    return files


def sandbox_keys(cluster: Cluster, etc: Mapping[str, tuple[bytes, bool]]) -> dict[str, str]:
    """What decrypts the secrets of each sandbox that names a key: made once, equal on all machines."""
    import yaml

    keys = {}
    for path, (content, _) in etc.items():
        if path.startswith("lithos/sandboxes/") and path.endswith(".yaml"):
            try:
                options = yaml.safe_load(content) or {}
            except yaml.YAMLError:
                continue  # `lithos_check` says where, on the first host
            place = options.get("secrets-private-key") or options.get("secrets_private_key")
            if isinstance(place, str):
                keys[place] = cluster.secret(f"keys/{Path(path).stem}.key", _make_identity)
    return keys


def _make_identity() -> str:
    from pyrage import x25519

    identity = x25519.Identity.generate()
    return f"# public key: {identity.to_public()}\n{identity}\n"


def check_here(directory: Path) -> None:
    """What can be known of the files without a machine; an installation later `check_first` says the rest."""
    from manor.verwalter.config_check import find_problems

    if (directory / "scheduler").is_dir() and (problems := list(find_problems(directory))):
        raise Refused("\n".join(problems) + "\nnothing was changed")


def check_first(cluster: Cluster, host: Host, document: dict[str, Any], display: Display) -> None:
    """One machine reads the new files as lithos and verwalter will, before any is replaced anywhere."""
    if document["etc"] is not None:
        display.node(host.login, "checking the files for /etc")
        tell(cluster, host, document | {"check_only": True})


def configure(cluster: Cluster, host: Host, document: dict[str, Any], display: Display) -> bool:
    """Has anything changed?"""
    display.node(host.login, "configuring")
    told = tell(cluster, host, document)
    for line in told["left_alone"]:
        display.say(f"{host.login}: {line}")
    return bool(told["changed"])


def tell(cluster: Cluster, host: Host, document: dict[str, Any]) -> dict[str, Any]:
    answer = cluster.remote(host).run(ON_NODE, data=msgspec.json.encode(document))
    told: dict[str, Any] = msgspec.json.decode(answer)
    if told["problems"]:
        raise Refused("\n".join(f"{host.login}: {line}" for line in told["problems"]) + "\nno file was replaced")
    return told


# --- join -------------------------------------------------------------------------------------------------------------


def wait_well(cluster: Cluster, hosts: Sequence[Host], display: Display, *, leader: bool) -> None:
    """Until these nodes know all others and, if wanted, one leads."""
    everybody = {host.name for host in cluster.file.hosts}
    for host in hosts:
        display.node(host.login, "joining")
    side_by_side(partial(_wait_joined, cluster, everybody), hosts)
    if leader:
        _wait(LEADER_WITHIN_S, "no node leads", lambda: _leader(cluster, hosts[0]))


def _leads_already(cluster: Cluster) -> bool:
    try:
        return cluster.any_agent().get("/v1/status")["leader"] is not None
    except ClientError:
        return False


def _wait_joined(cluster: Cluster, everybody: set[str], host: Host) -> None:
    def missing() -> set[str]:
        peers = cluster.agent(host, CANTAL_PORT).get("/v1/peers")["peers"]
        return everybody - {host.name} - {peer["hostname"] for peer in peers if peer["available"]}

    _wait(JOINED_WITHIN_S, f"{host.login}: does not know all others", lambda: not missing())


def _leader(cluster: Cluster, host: Host) -> bool:
    return cluster.agent(host).get("/v1/status")["leader"] is not None


def _wait(within_s: float, what: str, condition: Callable[[], bool]) -> None:
    deadline, last = time.monotonic() + within_s, ""
    while True:
        try:
            if condition():
                return
        except (ClientError, RemoteFailed) as error:
            last = f"; {error}"
        if time.monotonic() > deadline:
            raise Refused(f"{what} after {within_s:.0f} s{last}")
        time.sleep(POLL_S)


# --- take out ---------------------------------------------------------------------------------------------------------


def remove(cluster: Cluster, login: str, display: Display) -> None:
    """Drain a node, stop its daemons, and forget it. One that is gone for good is only forgotten."""
    found = [host for host in cluster.file.hosts if login in (host.login, host.name, host.login.partition("@")[2])]
    if not found:
        names = ", ".join(host.login for host in cluster.file.hosts) or "none"
        raise Refused(f"cluster `{cluster.name}` has no host {login}; its hosts are: {names}")
    host = found[0]
    others = Cluster(cluster.name, cluster.directory, msgspec.structs.replace(
        cluster.file, hosts=tuple(other for other in cluster.file.hosts if other is not host)
    ))  # fmt: skip
    try:
        cluster.remote(host).run("true", timeout_s=10)
        alive = True
    except RemoteFailed:
        alive = False
    if alive and others.file.hosts:
        display.node(host.login, "draining")
        agent = others.any_agent()
        _act(agent, "drain_node", host.name)
        _wait(DRAINED_WITHIN_S, f"{host.login}: instances are left", lambda: _is_drained(agent, host.name))
    if alive:
        display.node(host.login, "stopping its daemons")
        cluster.remote(host).run(
            "systemctl disable --now --quiet verwalter lithos cantal\n"
            "rm -f /etc/manor/cluster.key /etc/manor/tokens.yaml /etc/default/cantal /etc/default/verwalter"
        )
    if others.file.hosts:  # it no longer counts when a majority is needed
        agent = others.any_agent()
        _wait(FORGOTTEN_WITHIN_S, f"{host.login}: still answers", lambda: _is_forgotten(agent, host.name))
    cluster.file.hosts = others.file.hosts  # last: until then the same command goes on where it was
    cluster.save()
    display.node(host.login, "taken out" if alive else "forgotten")


def _act(agent: Client, action: str, node: str) -> None:
    answer = act(agent, role="_cluster", action=action, node=node)
    if not answer.get("ok"):
        raise Refused(f"{action} {node}: {answer.get('error') or 'no answer'}")


def _is_drained(agent: Client, node: str) -> bool:
    mode = (agent.get("/v1/nodes").get(node) or {}).get("mode") or {}
    return bool(mode.get("drained"))


def _is_forgotten(agent: Client, node: str) -> bool:
    """Refused as long as the cluster takes it for living."""
    if node not in agent.get("/v1/nodes"):
        return True
    try:
        _act(agent, "forget_node", node)
    except Refused:
        return False
    return True
