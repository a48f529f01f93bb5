"""Install, upgrade and configure the nodes of a cluster over SSH.

    read the cluster -> lock -> preflight checks -> try the addresses -> install -> write the record and /etc -> wait

Setup is idempotent: a second run, from any computer, changes only what differs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from manor.config.findings import warn
from manor.deploy.packaging.targets import MACHINES, Target
from manor.deploy.provision import addresses, local_copy, node_config, planning, ufw, wireguard
from manor.deploy.provision.clusters import DEFAULT, Cluster, Host
from manor.deploy.provision.credentials import is_rotating
from manor.deploy.provision.errors import SetupFailed, refuse_if
from manor.deploy.provision.fault_tolerance import fault_tolerance
from manor.deploy.provision.front_proxies import choose_front_proxy, describe_front_proxy, find_unmoved
from manor.deploy.provision.joining import in_parallel, wait_until_joined
from manor.deploy.provision.network_plan import NetworkPlan, NetworkPlanner, mesh_failures
from manor.deploy.provision.packages import (
    Package,
    ensure_built,
    find_packages,
    install,
    install_build_tools,
    install_ingress,
    install_restic,
    is_downgrade,
    plan_packages,
    release_nginx,
)
from manor.deploy.provision.planning import EtcFiles, SetupOptions
from manor.deploy.provision.preflight import Facts, gather_facts, problems_of
from manor.deploy.provision.proof import prove_nodes
from manor.deploy.provision.readmission import readmit
from manor.deploy.provision.record import (
    Record,
    Settings,
    WebPorts,
    with_front_proxies,
    with_network,
    with_node_builds,
    with_proxies,
    with_settings,
    with_tokens,
)
from manor.deploy.provision.requirements import refuse_unmet
from manor.deploy.provision.ssh_nodes import SshNodes
from manor.deploy.provision.survey import survey_after_failures
from manor.deploy.provision.upgrade import can_run_beside, upgrade_in_turn, upgrade_without_leader, wait_for_transfers
from manor.http.trust.keys import generate_key
from manor.http.trust.tokens import Tokens
from manor.image_delivery.progress import Display
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY
from manor.model.ingress.front_proxy import FrontProxy
from manor.model.limits import NODES_MAX


def setup(cluster: Cluster, options: SetupOptions, display: Display) -> int:
    count = len({*(host.login for host in cluster.file.hosts), *options.hosts})
    if count > max(NODES_MAX, len(cluster.file.hosts)):
        raise SetupFailed(f"{count:,} nodes; a cluster has at most {NODES_MAX:,}; start a second one with `--cluster`")
    if options.etc is not None:
        node_config.etc_files(options.etc)  # report a wrong path before connecting
    nodes = SshNodes(cluster)
    run = _Setup(cluster, options, display, nodes)
    if options.dry_run:
        run.describe()
        return 0
    with nodes.locked(run.survey):
        run = _Setup(cluster, options, display, nodes)  # reads again: the last holder may have changed things
        run.execute()
    absent = {*run.survey.unreachable, *(run.survey.logins.get(name) for name in run.survey.unreachable)}
    return 1 if absent and (not options.hosts or absent.intersection(options.hosts)) else 0


class _Setup:
    """One run. The constructor reads the cluster; nothing is changed until `_check` has passed."""

    record: Record
    facts: list[Facts]
    network: NetworkPlan
    packages: dict[str, Package]  # by login
    etc: EtcFiles | None  # from this computer
    front_proxies: dict[str, FrontProxy | None]  # by name, of the nodes whose ingress this run places

    def __init__(self, cluster: Cluster, options: SetupOptions, display: Display, nodes: SshNodes) -> None:
        self.cluster = cluster
        self.options = options
        self.display = display
        self.nodes = nodes
        self.survey = survey_after_failures(nodes, cluster.file, options.hosts)
        self._has_lost_record = self.survey.record is None and bool(cluster.file.hosts)
        self.logins = planning.logins_to_set_up(self.survey)
        self.states = {
            self.survey.logins[name]: state for name, state in self.survey.reached.items()
        } | self.survey.joining

    def describe(self) -> None:
        self._check()
        if (network := self.cluster.file.wireguard_network) is not None:
            self.display.say(f"would connect the nodes with WireGuard on {network}")
        for node in self.facts:
            upgrade = f"upgrade from {node.package}" if self._is_outdated(node) else "compare its settings"
            self.display.node(node.login, f"would {upgrade if node.package else 'install'}")
        for name, proxy in self.front_proxies.items():
            place = f"behind its proxy, at {proxy.url_for(80)}" if proxy else "on ports 80 and 443"
            self.display.say(f"would put the ingress of {name} {place}")
        self._warn_about_lost_backup_settings()
        self._warn_about_absent_members()

    def execute(self) -> None:
        self._check()
        self._choose_tokens()
        installed = self._install()
        allowed = ufw.allow_cluster_traffic(self.cluster, self.facts, self.front_proxies, self.display)
        hosts, mesh_changed = self._connect()
        configured = self._configure(hosts)
        has_scheduler = any(path.startswith("verwalter/scheduler/") for path in self.etc or ())
        can_elect = self.survey.has_majority or not self.survey.unreachable
        present = _with_hosts(self.cluster, hosts)
        leader = can_elect and (self.cluster.file.default_sandbox or has_scheduler)
        wait_until_joined(present, hosts, self.display, leader=leader)
        readmitted = can_elect and readmit(present, hosts, self.display, expects_leader=leader)
        if not self.survey.unlisted:  # the record lacks their addresses
            allowed |= ufw.delete_old_rules(self.cluster, self.facts, self.record, self.display)
        if leader:
            self._confirm_web_ports(present, hosts)
        prove_nodes(present, hosts, self.display)
        self._report(hosts, changed=installed or allowed or mesh_changed or configured or readmitted)

    def _check(self) -> None:
        file, options = self.cluster.file, self.options
        self.facts = in_parallel(self._gather_facts, self.logins)
        self.packages = choose_packages(self.facts, options)
        # The default sandbox widens what a deployer token can do, so existing nodes never get it unasked.
        is_fresh = not any(map(self._is_outdated, self.facts))
        self.record = self.survey.record or planning.new_record(
            self.cluster.name, file, generate_key(), default_sandbox=is_fresh
        )
        is_new = is_fresh and self.survey.record is None and options.default_sandbox is not False
        node_builds = True if is_new and options.node_builds is None else options.node_builds
        self.record = with_node_builds(self.record, node_builds)
        self._say_what_was_found()
        settings = self.record.settings
        self.etc = self._choose_etc(settings)
        file.hosts = planning.known_hosts(self.survey, file)
        file.default_sandbox = settings.default_sandbox if options.default_sandbox is None else options.default_sandbox
        unmet = [requirement for node in self.facts for requirement in node.unmet]
        refuse_unmet(unmet, self.display, runs_compose=file.default_sandbox)
        file.wireguard_network = planning.wireguard_network(self.survey, settings, options)
        planning.require_all_members_for(self.survey, self._settings(), moves_a_member=self._moves_a_member())
        if file.etc is not None and not any(node.package for node in self.facts):  # no node can validate the files yet
            node_config.validate_locally(Path(file.etc) / "verwalter")
        self._plan_network()
        self._plan_web_ports()

    def _plan_web_ports(self) -> None:
        options, record = self.options, self.record

        def choose(node: Facts) -> FrontProxy | None:
            stored = record.web_ports.get(node.name) if node.name in self.survey.configured else None
            return choose_front_proxy(node, stored or WebPorts(), wanted_by(node))

        def wanted_by(node: Facts) -> bool | None:
            return options.behind_proxy if not options.hosts or node.login in options.hosts else None

        self.front_proxies = {
            node.name: proxy
            for node, proxy in zip(self.facts, in_parallel(choose, self.facts), strict=True)
            if proxy != record.front_proxy_of(node.name) or wanted_by(node) is not None
        }
        self.record = with_front_proxies(record, self.front_proxies)

    def _confirm_web_ports(self, present: Cluster, hosts: Sequence[Host]) -> None:
        """Wait for the members whose ingress moves. One that cannot move has kept its ports, and so does the record."""
        moves = {name: proxy for name, proxy in self.front_proxies.items() if name in self.survey.configured}
        if unmoved := moves and find_unmoved(present, moves):
            before = self.survey.record or self.record
            self.record = with_front_proxies(self.record, {name: before.front_proxy_of(name) for name in unmoved})
            self._configure(hosts)
            refuse_if(f"{name}: the ingress keeps its ports: {cause}" for name, cause in unmoved.items())

    def _plan_network(self) -> None:
        file, options = self.cluster.file, self.options
        self.record = with_network(self.record, options.listen, no_encrypt=options.no_encrypt)
        self.network = NetworkPlanner(
            cluster=self.cluster,
            survey=self.survey,
            nodes=self.facts,
            choice=self.record.network,
            interface_given=bool(options.listen),
        ).plan()
        self.facts = [
            replace(node, address=self.network.addresses.get(node.login, node.address)) for node in self.facts
        ]
        if self.network.adds_wireguard:
            file.wireguard_network = wireguard.DEFAULT_NETWORK
            self.display.say("no private network connects the nodes, so they use WireGuard (--no-encrypt declines it)")
        elif file.wireguard_network is None:
            self._check_addresses()

    def _settings(self) -> Settings:
        file = self.cluster.file
        digest = planning.etc_digest(self.etc) if self.etc is not None else self.record.settings.etc
        return Settings(default_sandbox=file.default_sandbox, wireguard_network=file.wireguard_network, etc=digest)

    def _moves_a_member(self) -> bool:
        """Return whether `--listen` gives a member another address than the one at which the others know it."""
        members = [(self.record.members[node.name], node) for node in self.facts if node.name in self.survey.configured]
        return bool(self.options.listen) and any(
            (member.wireguard.host if member.wireguard else member.address) != node.address for member, node in members
        )

    def _gather_facts(self, login: str) -> Facts:
        options, record, state = self.options, self.survey.record, self.states[login]
        members = {name: member.address for name, member in record.live_members.items()} if record else {}
        peer = addresses.route_target(members, state.name)
        facts = gather_facts(self.cluster.remote(login), options.listen, self.display, peer)
        has_mesh = record.settings.wireguard_network if record else options.encrypt or options.encrypt_network
        if has_mesh or options.listen:
            return facts
        return replace(facts, address=addresses.choose_address(facts, members, state.addresses))

    def _check_addresses(self) -> None:
        """Refuse IPv6 addresses that services cannot use, and print the newly chosen addresses.

        A cluster that already has several nodes on IPv6 may not need services, so it only gets a warning.
        """
        problems = list(addresses.ipv6_problems(self.facts))
        members = [node for node in self.facts if node.name in self.survey.configured]
        if not any(addresses.ipv6_problems(members)):
            refuse_if(problems)
        for problem in problems:
            warn(problem, say=self.display.say)
        known = {host.name: host.address for host in self.cluster.file.hosts}
        if chosen := [f"{node.name} {node.address}" for node in self.facts if node.address != known.get(node.name)]:
            self.display.say(f"cluster addresses: {', '.join(chosen)}")

    def _is_outdated(self, node: Facts) -> bool:
        return bool(node.package) and (node.package != self.packages[node.login].version or node.has_old_python)

    def _say_what_was_found(self) -> None:
        survey, say = self.survey, self.display.say
        known = {host.name for host in self.cluster.file.hosts}
        if found := [name for name in survey.logins if name not in known]:
            say(f"found {', '.join(found)} in the existing cluster; its keys, tokens and settings are kept")
        for name, state in survey.reached.items():
            if state.is_renamed:
                say(f"{survey.logins[name]}: has the host name {state.hostname} now, and remains the node {name}")
        for login in survey.dropped:
            say(f"{login} is no longer in the cluster; `manor setup {login}` adds it again")
        for name, reason in survey.unlisted.items():
            warn(f"{reason}; {name} is left as it is until you name it in `manor setup`", say=say)
        if is_rotating(self.record):
            warn("a key rotation is unfinished", "run `manor key rotate`", say=say)

    def _choose_etc(self, settings: Settings) -> EtcFiles | None:
        file = self.cluster.file
        if self.options.etc is not None:
            file.etc = str(self.options.etc.absolute())
        elif file.etc is not None:
            digest = planning.etc_digest(node_config.etc_files(Path(file.etc))) if Path(file.etc).is_dir() else None
            if planning.is_etc_outdated(settings, file, digest):
                self.display.say(
                    f"another computer has changed /etc since; pass `--etc {file.etc}` to replace its files"
                )
                return None
        return node_config.etc_files(Path(file.etc)) if file.etc is not None else None

    def _choose_tokens(self) -> None:
        """Take entries that were added to the saved tokens.yaml, unless the cluster may have revoked them unseen."""
        if names := ", ".join(local_copy.unsaved_tokens(self.cluster, self.record)):
            self.display.say(f"tokens that this computer's copy lacks stay valid: {names}; see `manor token revoke`")
        saved = [entry for entry in local_copy.saved_tokens(self.cluster) if entry.hash not in self.record.tokens]
        if self.survey.record is None or self.cluster.file.id == self.record.id:
            self.record = with_tokens(self.record, saved)
        elif saved:
            names = ", ".join(entry.name for entry in saved)
            text = f"the nodes do not have the saved tokens {names}"
            warn(text, "`manor token create` adds one", say=self.display.say)
        self.record, name = local_copy.with_personal_token(self.cluster, self.record)
        if name is not None and self.survey.record is not None:
            self.display.say(f"created the token {name} for this computer")

    def _lacks_own_token(self) -> bool:
        """Return whether a member would reject this computer: its token is new, or the member was down when it was."""
        lists = (state.tokens or () for state in self.survey.configured.values())
        return any(Tokens(entries).authenticate(self.cluster.token or "") is None for entries in lists)

    def _install(self) -> bool:
        cluster, packages, display = self.cluster, self.packages, self.display
        old = [node.login for node in self.facts if self._is_outdated(node)]
        new = [node.login for node in self.facts if not node.package]
        for login in (*old, *new):
            ensure_built(packages[login], display)
        if old:
            members = [host for host in cluster.file.hosts if self._can_rejoin(host) and host.login not in new]
            wait_for_transfers(_with_hosts(cluster, members), display)
            self._upgrade(_with_hosts(cluster, members), {login: packages[login] for login in old})
        in_parallel(lambda login: install(cluster.remote(login), login, packages[login], display), new)
        with_ingress = self.logins if cluster.file.default_sandbox else []
        added = in_parallel(
            lambda login: install_ingress(cluster.remote(login), packages[login], display), with_ingress
        )
        behind_proxy = [node.login for node in self.facts if self.front_proxies.get(node.name)]
        in_parallel(lambda login: release_nginx(cluster.remote(login)), behind_proxy)
        with_backups = self.logins if self.record.backups.config is not None else []
        added += in_parallel(lambda login: install_restic(cluster.remote(login), display), with_backups)
        builders = self.logins if self.options.node_builds else []  # otherwise a node's first build installs them
        added += in_parallel(
            lambda login: install_build_tools(cluster.remote(login), packages[login], display), builders
        )
        return bool(old or new or any(added))

    def _upgrade(self, members: Cluster, packages: Mapping[str, Package]) -> None:
        logins = {host.login for host in members.file.hosts}
        if not can_run_beside([node for node in self.facts if node.login in logins]):
            upgrade_without_leader(members, packages, self.display)
            return
        # This computer needs its token to see that each node is back.
        if self._lacks_own_token():
            self.nodes.share_tokens(self.survey, self.record)
        upgrade_in_turn(members, packages, self.display)

    def _can_rejoin(self, host: Host) -> bool:
        """Return whether a member works with its present configuration, so that an upgrade can wait for it."""
        state = self.survey.configured.get(host.name)
        if state is None or (host.address and host.address not in state.addresses):
            return False
        moves = self.network.adds_wireguard or self.network.addresses.get(host.login, host.address) != host.address
        return not moves or host.name in self.survey.seen_running

    def _connect(self) -> tuple[list[Host], bool]:
        def node_key(login: str) -> str:
            state = self.states[login]
            return state.node_key if state.node_key and not state.is_blank else self.nodes.create_node_key(login)

        hosts, changed = self._connect_hosts()
        node_keys = dict(zip(self.logins, in_parallel(node_key, self.logins), strict=True))
        self.record = planning.with_hosts(self.record, hosts, node_keys)
        hosts = [structs.replace(host, serial=self.record.members[host.name].serial) for host in hosts]
        return hosts, changed

    def _connect_hosts(self) -> tuple[list[Host], bool]:
        cluster = structs.replace(self.cluster, name=self.record.name)
        try:
            return connect_hosts(
                cluster, self.facts, self.display, interface_given=bool(self.options.listen), plan=self.network
            )
        except SetupFailed as error:
            if not self.network.adds_wireguard:
                raise
            # The error to report is the first one.
            with contextlib.suppress(SetupFailed):
                wireguard.remove_mesh(cluster, self.logins)
            if self.network.addresses:
                raise SetupFailed(
                    f"{error}\nto use no WireGuard and send clear text instead, add --no-encrypt"
                ) from error
            raise

    def _configure(self, hosts: Sequence[Host]) -> bool:
        cluster, file = self.cluster, self.cluster.file
        for_new_nodes = self._etc_for_new_nodes()
        sandboxes = local_copy.sandboxes_of(self.survey) | node_config.key_paths(self.etc or {})
        sandboxes |= {"default-sandbox": DEFAULT_SANDBOX_KEY} if file.default_sandbox else {}
        self.record = local_copy.with_secret_keys(cluster, self.record, sandboxes)
        local_copy.save_credentials(cluster, self.record, sandboxes)
        up = {host.name: host for host in hosts}
        members = {host.name: host for host in file.hosts if host.name in up or host.name in self.survey.unreachable}
        file.hosts = tuple((members | up).values())
        file.id = file.id if file.id == self.record.id else None
        cluster.save()

        source = cluster if self.etc is not None else structs.replace(cluster, file=structs.replace(file, etc=None))
        requests = {host.login: node_config.request_for(source, host, delete=self.options.delete) for host in hosts}
        if for_new_nodes is not None:
            for login in self._new_logins():
                requests[login] |= {"etc": for_new_nodes, "keys": node_config.sandbox_keys(cluster, for_new_nodes)}
        for login in filter(self.survey.is_returning, requests):
            requests[login] |= {"is_returning": True}
        node_config.validate_on_node(cluster, hosts[0], requests[hosts[0].login], self.display)

        settings = self._settings()
        record = {"record": with_proxies(with_settings(self.record, settings), self.options.trusted_proxies)}
        changed = in_parallel(
            lambda host: node_config.configure(cluster, host, requests[host.login] | record, self.display), hosts
        )
        if self.etc is not None:
            file.etc_digest = settings.etc
        cluster.save()
        return any(changed)

    def _new_logins(self) -> list[str]:
        """Return the logins of new and returning machines.

        A forgotten node still has its keys, but has missed changes to the sandboxes.
        """
        return [login for login, state in self.states.items() if state.is_new or login in self.survey.joining]

    def _etc_for_new_nodes(self) -> EtcFiles | None:
        members = [self.survey.logins[name] for name in self.survey.configured]
        source = next((login for login in members if not self.states[login].is_new), None)
        if source is None or not self._new_logins():
            return None
        copied = node_config.copy_etc(self.cluster, source)
        settings = structs.replace(self.record.settings, default_sandbox=self.cluster.file.default_sandbox)
        return planning.etc_for_new_node(settings, self.etc, copied, delete=self.options.delete)

    def _warn_about_absent_members(self) -> None:
        for name, reason in self.survey.unreachable.items():
            warn(
                f"{reason}; {name} is down and is left out",
                f"Run `manor setup` again when it is back, or `manor node forget {name}`",
                say=self.display.say,
            )

    def _warn_about_lost_backup_settings(self) -> None:
        """Warn that off-site backups are off if the cluster record was lost.

        Only the nodes had the settings, so this computer cannot tell whether backups were enabled.
        """
        if self._has_lost_record:
            warn(
                "no node has this cluster's earlier settings, so off-site backups are off",
                "if you had any, run `manor backup enable REPOSITORY --key-file FILE`, and then `manor backup restore`",
                say=self.display.say,
            )

    def _report(self, hosts: Sequence[Host], *, changed: bool) -> None:
        display = self.display
        for host in hosts:
            display.node(host.login, "ready")
        for node in self.facts:
            if node.name in self.front_proxies:
                for line in describe_front_proxy(node, self.front_proxies[node.name]):
                    display.say(line)
        if not changed:
            display.say("nothing had to be changed")
        self._warn_about_lost_backup_settings()
        self._warn_about_absent_members()
        if limits := fault_tolerance(len(self.cluster.file.hosts)):
            display.say(f"note: {limits}")
        has_etc = bool(self.etc) or any(state.has_etc for state in self.states.values())
        display.say(f"next: {next_step(self.cluster, has_etc=has_etc)}")
        down = {"down": list(self.survey.unreachable)} if self.survey.unreachable else {}
        display.done({"hosts": [host.name for host in hosts], "changed": changed} | down)


def next_step(cluster: Cluster, *, has_etc: bool) -> str:
    """Return what to do after a setup. `has_etc`: an administrator has installed a scheduler or sandboxes."""
    option = "" if cluster.name == DEFAULT else f" --cluster {cluster.name}"
    if cluster.file.default_sandbox or has_etc:
        return f"`manor deploy{option}` in a project, or `manor pages{option}` for the web UI"
    return f"the cluster accepts no project yet; run `manor setup --default-sandbox{option}`, or pass --etc"


def _with_hosts(cluster: Cluster, hosts: Sequence[Host]) -> Cluster:
    return structs.replace(cluster, file=structs.replace(cluster.file, hosts=tuple(hosts)))


def choose_packages(facts: Sequence[Facts], options: SetupOptions) -> dict[str, Package]:
    """Run the preflight checks, and return the package for each login. It may not be built yet."""
    targets = [
        Target(node.architecture, node.python) for node in facts if node.architecture in MACHINES and node.python
    ]
    packages = find_packages(options.package) if options.package else plan_packages(targets)
    refuse_if(problem for node in facts for problem in problems_of(node, facts, packages))
    chosen = {node.login: next(p for p in packages if p.fits(node.architecture, node.python)) for node in facts}
    refuse_if(
        f"{node.login}: has manor {node.package}, which is newer than {chosen[node.login].version}; "
        "upgrade manor on this machine, or pass --allow-downgrade"
        for node in facts
        if node.package and not options.allow_downgrade and is_downgrade(node.package, chosen[node.login].version)
    )
    return chosen


def connect_hosts(
    cluster: Cluster,
    facts: Sequence[Facts],
    display: Display,
    *,
    interface_given: bool,
    plan: NetworkPlan | None = None,
) -> tuple[list[Host], bool]:
    """Describe all nodes, after joining them with WireGuard if the cluster uses it. The flag says if that changed."""
    known, network = {host.login: host for host in cluster.file.hosts}, cluster.file.wireguard_network
    if network is None:
        return [host_of(node, known.get(node.login), cluster.name, facts) for node in facts], False
    plan = plan or NetworkPlan()
    peers, changed = wireguard.join_mesh(
        cluster, network, facts, display, interface_given=interface_given, endpoints=plan.endpoints
    )
    before = {host.wireguard for host in known.values()}
    if new := {node.name: peers[node.login] for node in facts if peers[node.login] not in before}:
        if failures := mesh_failures(cluster, {login: peer.address for login, peer in peers.items()}):
            raise SetupFailed("\n".join(failures))
        chosen = (f"{name} {peer.address} (WireGuard at {peer.endpoint})" for name, peer in new.items())
        display.say(f"cluster addresses: {', '.join(chosen)}")
    facts = [replace(node, address=peers[node.login].address) for node in facts]
    hosts = (host_of(node, known.get(node.login), cluster.name, facts) for node in facts)
    return [structs.replace(host, wireguard=peers[host.login]) for host in hosts], changed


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
