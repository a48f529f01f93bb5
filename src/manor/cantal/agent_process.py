"""The agent process: wires the components together and handles startup, reload (SIGHUP) and shutdown."""

from __future__ import annotations

import argparse
import asyncio
import errno
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from manor import VERSION
from manor.cantal import addresses, agent_config
from manor.cantal.alerting.config import AlertsConfig, Receiver, read_added_receivers, read_announced_receivers
from manor.cantal.alerts_api import AlertsApi
from manor.cantal.api import AgentApi
from manor.cantal.collector import Collector, CollectorOptions, Sample
from manor.cantal.fanout.cluster import Cluster, Identity, Member
from manor.cantal.fanout.messages import TargetStatus
from manor.cantal.fanout.node import Worker, metadata
from manor.cantal.integrations.runner import Integrations
from manor.cantal.integrations.statsd import StatsdConfig
from manor.cantal.machine_id import read_machine_id
from manor.cantal.prometheus_api import PrometheusApi
from manor.cantal.prometheus_status import StatusApi
from manor.cantal.sources.app_metrics import Limits
from manor.cantal.store.series import labels_of
from manor.config.errors import ManorError
from manor.host.kernel.heap import trim
from manor.host.kernel.sd_notify import notify, watchdog_interval_s
from manor.host.kernel.startup import preload_http_client
from manor.http.api_style import FORGIVING
from manor.http.h11_server import Server
from manor.http.service import Service
from manor.http.static_files import APPLICATION, single_page_application
from manor.http.trust.keys import ClusterKeys, PurposeKeys
from manor.http.trust.requests import RequestVerifier
from manor.http.trust.tokens import TOKENS_FILE, Tokens

if TYPE_CHECKING:
    from manor.cantal.alerting.service import Alerting
    from manor.cantal.membership import Membership

log = logging.getLogger(__name__)

# Binding is retried for this long, because the address may not be configured yet at boot.
BIND_WITHIN_S: Final = 5.0
BIND_AGAIN_S: Final = 0.2
STOP_WITHIN_S: Final = 4.5
BODY_BYTES_MAX: Final = 1 << 20
WATCH_EVERY_S: Final = 1.0
TRIM_EVERY_TICKS: Final = 10
# A change to these sections of agent.yaml needs a restart.
AT_START: Final = ("archive", "gossip", "scan", "series")

EXIT_USAGE: Final = 2
EXIT_NETWORK: Final = 83
_PEERS_FILE: Final = "peers.json"


class CannotStart(ManorError):
    """Startup failed, for example because the port is in use."""

    exit_status = EXIT_USAGE


class AgentProcess:
    """One agent. `run` starts everything and returns the exit status."""

    def __init__(self, options: argparse.Namespace, *, host_name: str) -> None:
        """Raises ManorError: the storage directory or a key file cannot be used."""
        self._options = options
        self._host_name = host_name
        self._name = options.node_name or host_name
        self._started = int(time.time() * 1000)
        self._directory = agent_config.read_directory(options.config_dir, keep_history_ms=options.keep_history)
        self._begun_with = self._directory.agent
        self._tell_problems()
        if not all(isinstance(config, StatsdConfig) for config in self._directory.exchange.values()):
            preload_http_client()
        self._keys = ClusterKeys.read(options.cluster_key_file) if options.cluster_key_file is not None else None
        self._tokens = Tokens.read(options.api_token_file) if options.api_token_file is not None else None
        series = self._directory.agent.series
        self._collector = Collector(
            CollectorOptions(
                node_name=self._name,
                interval_ms=options.interval,
                keep_history_ms=options.keep_history,
                series_max=series.max,
                proc_root=options.proc_root,
                sys_root=options.sys_root,
                storage_dir=options.storage_dir,
                archive_keep_ms=self._directory.agent.archive.days * 86_400_000,
                archive_bytes_max=self._directory.agent.archive.max_megabytes * 1_000_000,
                scan=self._directory.agent.scan_options(),
                program_limits=Limits(series.max_per_user, series.max_per_directory),
            )
        )
        self._machine_id = options.override_machine_id or read_machine_id(options.storage_dir)
        self._membership: Membership | None = None
        self._alerting: Alerting | None = None
        self._added_receivers: dict[str, Receiver] = {}
        self._announced_ids: set[str] = set()
        # The scan thread reads this copy of the list of peers that are down.
        self._down: list[str] = []
        self._running: list[Server] = []
        self._tasks: list[asyncio.Task[Any]] = []
        self._end: asyncio.Future[int]

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    async def run(self) -> int:
        """Run until a signal arrives or a component crashes. Raises CannotStart if an address cannot be bound."""
        loop = asyncio.get_running_loop()
        self._end = loop.create_future()
        self._require_key_for_gossip()
        self._worker = Worker()
        identity = Identity(
            self._machine_id.hex(), self._name, self._options.interval, self._options.keep_history / 1000
        )
        self._cluster = Cluster(
            identity,
            self._collector.store,
            self._worker,
            members=self._members,
            keys=self._peer_keys,
            processes=self._processes,
            archive=self._collector.archive,
        )
        self._exchange = Integrations(self._collector.store, self._options.interval)
        self._cluster.handlers["targets"] = lambda _: self._targets()
        # This handler is replaced when alerting starts.
        self._cluster.handlers["alerts"] = lambda _: b""
        self._service = self._make_service()
        try:
            await self._bind()
            self._collector.scanner.own += [self._own_samples, self._exchange.samples]
            self._collector.scanner.others.append(self._exchange.scan)
            self._exchange.use(self._directory.exchange)
            self._collector.start(self._died_elsewhere)
            if self._membership is not None:
                self._spawn(self._membership.run(self._options.join))
            elif self._options.join:
                log.warning("gossip.off: `--join` does nothing without `--cluster-name`")
            self._spawn(self._watch())
            self._configure_alerting()
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, self._stop)
            loop.add_signal_handler(signal.SIGHUP, self._reload)
            log.info("agent.started id=%s host=%s port=%d", identity.id, self._options.host, self._options.port)
            return await self._end
        finally:
            await self._close()

    async def _close(self) -> None:
        notify("STOPPING=1")
        for task in self._tasks:
            task.cancel()
        try:
            async with asyncio.timeout(STOP_WITHIN_S):
                await asyncio.gather(*self._tasks, return_exceptions=True)
                await asyncio.gather(
                    asyncio.to_thread(self._collector.stop),
                    self._cluster.close(),
                    self._exchange.close(),
                    *(one.close() for one in self._running),
                )
        except TimeoutError:
            log.warning("agent.stopped_late after=%g", STOP_WITHIN_S)
        self._worker.close()

    def _stop(self) -> None:
        if not self._end.done():
            self._end.set_result(0)

    def _died(self, status: int, error: BaseException) -> None:
        log.critical("agent.part_died status=%d", status, exc_info=error)
        if not self._end.done():
            self._end.set_result(status)

    def _died_elsewhere(self, status: int, error: BaseException) -> None:
        self._end.get_loop().call_soon_threadsafe(self._died, status, error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._died(EXIT_NETWORK, error)

        task = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(ended)
        self._tasks.append(task)

    async def _watch(self) -> None:
        """Ready after the first tick; the watchdog is fed only while ticks complete."""
        last = 0
        while True:
            self._down = self._membership.down() if self._membership is not None else []
            tick = self._collector.last_tick
            if tick is not None and tick.number != last:
                if not last:
                    notify("READY=1")
                elif watchdog_interval_s() is not None:
                    notify("WATCHDOG=1")
                if tick.number // TRIM_EVERY_TICKS != last // TRIM_EVERY_TICKS:
                    trim()
                    if self._collector.archive is not None:
                        self._collector.archive.peers = [member.name for member in self._members() if member.available]
                last = tick.number
            await asyncio.sleep(WATCH_EVERY_S if last else 0.1)

    def _require_key_for_gossip(self) -> None:
        """Refuse gossip that any host could join. A member of such a cluster goes on, since failover needs it."""
        options = self._options
        if options.host.is_loopback or options.cluster_name is None or self._keys is not None:
            return
        if not (options.insecure or (options.storage_dir and (options.storage_dir / _PEERS_FILE).exists())):
            remedy = "create one with `verwalter-ctl key generate`, or pass `--insecure`"
            raise CannotStart(f"gossip on {options.host}, where others can reach it, needs a cluster key; {remedy}")
        if self._tokens is not None or not options.insecure:
            log.warning("agent.no_key: without a cluster key nodes cannot query each other")

    def _members(self) -> list[Member]:
        return self._membership.members() if self._membership is not None else []

    # -- alerting ------------------------------------------------------------------------------------------------------

    def _configure_alerting(self) -> None:
        directory = self._directory
        try:
            self._added_receivers = read_added_receivers(self._options.receivers_file)
            self._announced_ids = read_announced_receivers(self._options.receivers_file)
        except (OSError, ValueError) as error:
            log.warning("alerting.bad_receivers file=%s reason=%s", self._options.receivers_file, error)
        if directory.alerts is not None or directory.rules or self._added_receivers or self._alerting is not None:
            receivers = tuple(receiver for _, receiver in self._receivers())
            config = msgspec.structs.replace(directory.alerts or AlertsConfig(), receivers=receivers)
            announced = frozenset(receiver.key for id, receiver in self._receivers() if id in self._announced_ids)
            self._start_alerting().configure(config, directory.rules, announced)

    def _receivers(self) -> list[tuple[str | None, Receiver]]:
        """Each with its id; those of alerts.yaml have none."""
        in_file = (self._directory.alerts or AlertsConfig()).receivers
        return [*((None, receiver) for receiver in in_file), *sorted(self._added_receivers.items())]

    def _start_alerting(self) -> Alerting:
        """Start on first use, so that an agent without rules, receivers or readers spends nothing on alerting."""
        if self._alerting is None:
            from manor.cantal.alerting.problem_details import ProblemSource
            from manor.cantal.alerting.service import Alerting

            options = self._options
            problems = ProblemSource(options.verwalter_url, options.cluster_key_file, self._machine_id.hex())
            address = next(iter(self._own_addresses()), f"{self._host_name}:{self._options.port}")
            self._alerting = Alerting(self._cluster, self._members, f"http://{address}", options.cluster_name, problems)
            self._collector.scanner.own.append(self._alerting.samples)
            self._collector.scanner.others.append(self._alerting.scan)
            self._spawn(self._alerting.run())
        return self._alerting

    # -- HTTP ----------------------------------------------------------------------------------------------------------

    def _make_service(self) -> Service:
        service = Service(
            name="cantal",
            version=VERSION,
            tokens=self._tokens,
            verifier=self._verifier(),
            allowed_hosts=self._host_names(),
            body_bytes_max=BODY_BYTES_MAX,
            open_to_loopback=True,
            manners=FORGIVING,
        )
        service.doorkeeper.is_open_without_tokens = self._options.insecure
        service.doorkeeper.tokens_in_clear = not self._directory.agent.tls.require
        AgentApi(
            self._collector,
            self._cluster,
            membership=lambda: self._membership,
            keys=self._peer_keys,
            status=self._status,
            processes=self._processes,
        ).mount(service)
        PrometheusApi(
            self._cluster,
            query_timeout_s=lambda: self._directory.agent.query.timeout,
            now_ms=lambda: int(time.time() * 1000),
        ).mount(service)
        StatusApi(self._collector.store, vars(self._options), lambda: self._directory, self._collector.archive).mount(
            service
        )
        AlertsApi(self._start_alerting, self._receivers, lambda: self._announced_ids).mount(service)
        service.pages(single_page_application(APPLICATION))
        return service

    def _host_names(self) -> tuple[str, ...]:
        return (self._name, self._host_name, *self._directory.agent.http.allowed_hosts)

    def _peer_keys(self) -> PurposeKeys | None:
        return self._keys.purpose("peer") if self._keys is not None else None

    def _verifier(self) -> RequestVerifier | None:
        keys = self._peer_keys()
        return RequestVerifier(keys, self._machine_id.hex()) if keys is not None else None

    # -- sockets -------------------------------------------------------------------------------------------------------

    async def _bind(self) -> None:
        """Bind HTTP and, in a cluster, gossip. Retries while the address is unavailable."""
        options = self._options
        hosts = [options.host]
        if options.bind_localhost:
            hosts += [host for host in map(addresses.ip, ("127.0.0.1", "::1")) if not _covers(options.host, host)]
        until = time.monotonic() + BIND_WITHIN_S
        for host in hosts:
            main = host is options.host
            while True:
                try:
                    self._bind_one(host, gossip=main and options.cluster_name is not None)
                    break
                except OSError as error:
                    where = addresses.join(str(host), options.port)
                    reason = os.strerror(error.errno).lower() if error.errno else str(error)
                    if not main and error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                        log.info("agent.not_bound address=%s reason=%s", where, reason)
                        break
                    if error.errno not in (errno.EADDRNOTAVAIL, errno.EADDRINUSE) or time.monotonic() > until:
                        raise CannotStart(f"cannot bind {where}: {reason}") from error
                await asyncio.sleep(BIND_AGAIN_S)

    def _bind_one(self, host: addresses.IpAddress, *, gossip: bool) -> None:
        sock = None
        if gossip:
            from manor.cantal.gossip.transport import open_socket

            sock = open_socket(host, self._options.port)
        try:
            self._running.append(Server(self._service, str(host), self._options.port))
        except OSError:
            if sock is not None:
                sock.close()
            raise
        if sock is not None:
            self._membership = self._make_membership(sock)

    def _make_membership(self, sock: socket.socket) -> Membership:
        # This import is deferred, because a standalone agent needs no gossip.
        from manor.cantal.membership import Membership

        options = self._options
        return Membership(
            sock,
            cluster=options.cluster_name,
            machine_id=self._machine_id,
            host_name=self._host_name,
            node_name=self._name,
            port=options.port,
            own_addresses=self._own_addresses,
            numbers=self._directory.agent.gossip,
            keys=self._keys.purpose("gossip") if self._keys is not None else None,
            file=options.storage_dir / _PEERS_FILE if options.storage_dir is not None else None,
            scan_age_ms=self._collector.scan_age_ms,
            on_failure=lambda error: self._died(EXIT_NETWORK, error),
        )

    def _own_addresses(self) -> tuple[str, ...]:
        options = self._options
        if options.advertise:
            return tuple(addresses.join(str(ip), options.port) for ip in options.advertise)
        try:
            interfaces = addresses.interface_addresses()
        except OSError as error:
            log.warning("gossip.no_interfaces reason=%s", error.strerror)
            interfaces = []
        return addresses.advertised_addresses(options.host, options.port, interfaces)

    # -- SIGHUP --------------------------------------------------------------------------------------------------------

    def _reload(self) -> None:
        """Reload configuration, keys and tokens independently. An invalid file keeps its previous settings."""
        self._directory = agent_config.read_directory(
            self._options.config_dir, self._directory, self._options.keep_history
        )
        self._tell_problems()
        self._exchange.use(self._directory.exchange)
        self._configure_alerting()
        agent = self._directory.agent
        if later := [name for name in AT_START if getattr(agent, name) != getattr(self._begun_with, name)]:
            log.warning("agent.restart_needed for=%s: these settings apply after a restart", ",".join(later))
        self._service.allowed_hosts = frozenset(name.lower() for name in self._host_names())
        self._service.doorkeeper.tokens_in_clear = not agent.tls.require
        reloads: tuple[Callable[[], None], ...] = (self._reload_keys, self._reload_tokens)
        for reload in reloads:
            try:
                reload()
            except ManorError as error:
                log.error("agent.reload_refused %s", error)
        log.info("agent.reloaded")

    def _reload_keys(self) -> None:
        if self._options.cluster_key_file is None:
            return
        self._keys = ClusterKeys.read(self._options.cluster_key_file)
        assert self._service.verifier is not None, "there has been a key from the start"
        # The verifier is updated in place, so that it keeps its replay window.
        self._service.verifier.take_keys(self._keys.purpose("peer"))
        if self._membership is not None:
            self._membership.set_keys(self._keys.purpose("gossip"))

    def _reload_tokens(self) -> None:
        if self._options.api_token_file is None and TOKENS_FILE.exists():
            # The file was created after the agent started.
            self._options.api_token_file = TOKENS_FILE
        if self._options.api_token_file is not None:
            self._service.tokens = Tokens.read(self._options.api_token_file)

    def _tell_problems(self) -> None:
        for problem in (*self._directory.problems, *self._directory.warnings):
            log.warning("config.problem %s", problem)

    # -- status and self-monitoring ------------------------------------------------------------------------------------

    def _targets(self) -> list[TargetStatus]:
        """List the built-in collector and the scrape targets."""
        tick, interval_s = self._collector.last_tick, self._options.interval / 1000
        last = (tick.time_ms / 1000, tick.duration_s) if tick is not None else None
        known = metadata(self._collector.store).items()
        families = {name: (type_, text) for name, (type_, text) in known if name.startswith("node_")}
        own = TargetStatus({"job": "node"}, "", interval_s, interval_s, last, "", families)
        return [
            msgspec.structs.replace(target, labels=target.labels | {"instance": self._name})
            for target in (own, *self._exchange.targets())
        ]

    def _processes(self) -> dict[str, Any]:
        scanner = self._collector.scanner
        hidden = self._options.hide_cmdline or self._directory.agent.hide_cmdline
        return {
            "now": int(time.time() * 1000),
            "boot_time": int(scanner.boot_time_s * 1000),
            "processes": scanner.processes.described(hide_command_lines=hidden),
        }

    def _status(self) -> dict[str, Any]:
        collector, options = self._collector, self._options
        scanner, storage, tick = collector.scanner, collector.storage, collector.last_tick
        membership = self._membership
        archive = collector.archive
        return {
            "id": self._machine_id.hex(),
            "name": self._name,
            "hostname": self._host_name,
            "version": VERSION,
            "cluster_name": options.cluster_name,
            "now": int(time.time() * 1000),
            "started": self._started,
            "boot_time": int((scanner.boot_time_s or _boot_time_s()) * 1000),
            "interval": options.interval,
            "keep_history": options.keep_history,
            "last_scan": tick.time_ms if tick is not None else None,
            "scan_duration": round(tick.duration_s * 1000) if tick is not None else None,
            "ticks": tick.number if tick is not None else 0,
            "series": len(collector.store.table),
            "processes": len(scanner.processes.table.processes),
            "containers": len(scanner.containers.known),
            "cgroups": scanner.containers.layout,
            "memory": _resident_bytes(),
            "peers": membership.states() if membership is not None else {},
            "sealed": membership is not None and self._keys is not None,
            "duplicate_machine_id": membership.core.duplicate_address if membership is not None else None,
            "config_errors": list(self._directory.problems),
            "config_warnings": list(self._directory.warnings),
            "defects": [
                {"pid": one.pid, "path": one.path, "reason": one.reason, "since": one.since}
                for one in list(scanner.programs.defects.values())
            ],
            "missing_permissions": collector.missing_permissions(),
            "storage": {
                "last_save": storage.last_save.time if storage is not None else None,
                "size": storage.last_save.size if storage is not None else None,
                "error": storage.error if storage is not None else None,
            },
            "archive": archive and {"keep": archive.keep_ms, "size": archive.size, "error": archive.error},
            "scrapes": self._exchange.scrapes(),
            "remote_writes": self._exchange.remote_writes(),
        }

    def _own_samples(self) -> Iterable[Sample]:
        """Yield the agent's own metrics. Runs in the scan thread, so it must not modify state."""
        job = {"job": "cantal"}
        for result, count in sorted(self._worker.counts.items()):
            yield labels_of("cantal_queries_total", job, result=result), float(count)
        yield labels_of("cantal_query_seconds_total", job), self._worker.seconds
        for result, count in sorted(self._cluster.counts.items()):
            yield labels_of("cantal_node_requests_total", job, result=result), float(count)
        if self._membership is None:
            return
        for state, count in self._membership.states().items():
            yield labels_of("cantal_peers", job, state=state), float(count)
        for peer in self._down:
            yield labels_of("cantal_peer_down", job, peer=peer), 1.0
        shell = self._membership.shell.counts
        for direction, packets, size in (
            ("sent", shell.sent, shell.sent_bytes),
            ("received", shell.received, shell.received_bytes),
        ):
            yield labels_of("cantal_gossip_packets_total", job, direction=direction), float(packets)
            yield labels_of("cantal_gossip_bytes_total", job, direction=direction), float(size)
        core = self._membership.core.counts
        for reason in ("bad_packet", "bad_seal"):
            yield labels_of("cantal_gossip_refused_total", job, reason=reason), float(getattr(shell, reason))
        for reason in ("foreign_cluster", "duplicate_id", "repeated", "refused"):
            yield labels_of("cantal_gossip_refused_total", job, reason=reason), float(getattr(core, reason))


def _covers(bound: addresses.IpAddress, other: addresses.IpAddress) -> bool:
    return bound == other or (bound.is_unspecified and bound.version == other.version)


def _boot_time_s() -> float:
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)


def _resident_bytes() -> int:
    with open("/proc/self/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
