"""verwalter's side of the ingress: write this node's plan, and report what the ingress cannot serve."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import pwd
import time
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, Protocol

import msgspec

from manor.host.front_proxies import read_front_proxies
from manor.host.kernel.files import write_whole
from manor.host.kernel.tcp_sockets import read_listening_ports
from manor.host.kernel.timed_wait import wait_at_most
from manor.ingress.nginx import PLAN_FILE, STATUS_FILE
from manor.ingress.plan import IngressPlan
from manor.ingress.request_files import RequestFiles
from manor.ingress.stored_plan import encode_plan
from manor.lithos import process_config as lithos
from manor.model.ingress.assets import parse_assets
from manor.model.ingress.proxies import PROXIES_FILE, TrustedProxies
from manor.model.ingress.routes import Route, sandbox_problem
from manor.model.ingress.status import (
    SERVING_FILE,
    IngressFault,
    IngressStatus,
    balancing_digest,
    has_applied,
    options_digest,
    routes_digest,
)
from manor.model.role_state import Slot
from manor.model.schedule import Envelope, found_at
from manor.model.schedule_parts import Schedule
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.errors import Errors
from manor.verwalter.settings import Settings

CHECK_INTERVAL_S: Final = 5.0  # for changed sandboxes and labels, and for the ingress' status
PENDING_INTERVAL_S: Final = 0.1  # while the ingress has yet to apply new routes
START_WITHIN_S: Final = 30.0
_STATUS_INTERVAL_S: Final = 1.0  # for a changed status, such as a count of failed requests
INGRESS_USER: Final = "manor-ingress"
# A UDP socket from here up is most likely a client's, which comes and goes.
_FIRST_CLIENT_PORT: Final = 32_768
_TAKEN_PORTS_MAX: Final = 256


class CertificateSource(Protocol):
    @property
    def thumbprint(self) -> str | None: ...

    def pem_for(self, domain: str) -> str | None: ...

    def can_order(self, domain: str) -> bool: ...


class AssetKeeping(Protocol):
    digests: dict[str, int]

    @property
    def faults(self) -> dict[str, IngressFault]: ...


def version_label(schedule: Schedule, role: str, service: lithos.Service) -> str:
    """Return the version behind a virtual IP; `v1,v2` while there are two, since nginx cannot see which one responds.

    During an update, a service that is unchanged or has no instance gets both too: either may cause its errors.
    """
    state = schedule.partial_state_of(role)
    if state.update is not None:
        entries = {entry for backend in service.backends.values() for entry in backend.entries}
        if all(_is_in_slot(entry, name, slot) for entry in entries for name, slot in state.slots.items()):
            return ",".join(sorted({slot.version for slot in state.slots.values()}))
    versions = {
        schedule.version_on(host, role, entry)
        for host, backend in service.backends.items()
        for entry in backend.entries
    }
    label = ",".join(sorted(filter(None, versions)))
    return label or schedule.version_of(role) or ""


def _is_in_slot(entry: str, name: str, slot: Slot) -> bool:
    """Return whether a lithos entry, such as `web-a` or `web-a-0`, runs for this slot of the scheduler's state."""
    daemon, _, suffix = entry.rstrip("0123456789").rstrip("-").rpartition("-")
    return suffix == slot.suffixes.get(daemon, name)


def _serves(status: IngressStatus, plan: IngressPlan) -> bool:
    return (
        has_applied(status, plan.routes)
        and (status.front_proxy == plan.front_proxy or bool(status.faults))
        and status.in_maintenance in (None, sorted(plan.services_in_maintenance))
        and status.pages in (None, plan.page_checksums)
        and status.asset_services in (None, sorted(plan.asset_paths))
        and status.certificates in (None, plan.certificates_digest)
    )


def _read_proxies() -> TrustedProxies:
    try:
        return msgspec.json.decode(Path(PROXIES_FILE).read_bytes(), type=TrustedProxies)
    except FileNotFoundError:
        return TrustedProxies()


def find_taken_ports() -> list[str]:
    """Return the ports that a project could publish, but that programs other than the ingress have."""
    own_uid = None
    with contextlib.suppress(KeyError):
        own_uid = pwd.getpwnam(INGRESS_USER).pw_uid
    ports = {
        (port.number, port.protocol)
        for port in read_listening_ports()
        if port.uid != own_uid and (port.protocol == "tcp" or port.number < _FIRST_CLIENT_PORT)
    }
    return [f"{number}/{protocol}" for number, protocol in sorted(ports)[:_TAKEN_PORTS_MAX]]


def _maintenance_problem(route: Route, schedule: Schedule) -> str | None:
    """Return why a port that cannot show the maintenance page is closed instead."""
    if route.is_tls and route.service.partition("/")[2] in schedule.role(route.role).maintenance_services:
        return f"{route} is closed until `manor maintenance off -p {route.role}`"
    return None


class IngressPublisher:
    """Writes this node's plan and reads the ingress's status.

    systemd starts the ingress when the plan appears, and the ingress exits when it is removed.
    """

    def __init__(
        self, settings: Settings, storage_dir: Path, errors: Errors, machine: Callable[[], Mapping[str, Any]]
    ) -> None:
        self.certificates: CertificateSource | None = None
        self.assets: AssetKeeping | None = None
        self.status = IngressStatus()
        self.on_change: list[Callable[[], None]] = []
        self._settings, self._errors, self._machine = settings, errors, machine
        self._files = RequestFiles(settings.ingress.plan_path(storage_dir))
        self._path = self._files.plan_dir / PLAN_FILE
        self._schedule: Schedule | None = None
        self._changed = asyncio.Event()
        self._missing_since: float | None = None
        self._status_stamp: int | None = None  # of the status that was last read

    def want(self, envelope: Envelope) -> None:
        """Take the schedule that is now in force."""
        self._schedule = decode_schedule(envelope)
        self.refresh()

    def refresh(self) -> None:
        self._changed.set()

    async def run(self) -> None:
        """Publish the plan and poll the ingress's status, until cancelled.

        The stored plan stays in force until there is a schedule.
        """
        while True:
            interval_s = PENDING_INTERVAL_S if self.status.routes is None else CHECK_INTERVAL_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(interval_s):
                    await self._wait_for_change()
            self._changed.clear()
            self._status_stamp = self._read_status_stamp()
            if self._schedule is None:
                continue
            status = self._with_assets(await self._update(self._schedule))
            is_pending = status.routes is None
            taken_ports = self.status.taken_ports if is_pending else await asyncio.to_thread(find_taken_ports)
            status = msgspec.structs.replace(status, taken_ports=taken_ports)
            texts = "; ".join(fault.text for fault in status.faults[:5])
            self._errors.set("config", f"ingress: {texts}" if texts else None, "ingress")
            if status != self.status:
                self.status = status
                for callback in self.on_change:
                    callback()

    async def _wait_for_change(self) -> None:
        """Wait for a `refresh`, or for the ingress to write another status."""
        while not self._changed.is_set() and self._read_status_stamp() == self._status_stamp:
            await wait_at_most(self._changed, None if self._status_stamp is None else _STATUS_INTERVAL_S)

    def _read_status_stamp(self) -> int | None:
        with contextlib.suppress(OSError):
            return Path(self._settings.ingress.runtime_dir, SERVING_FILE).stat().st_mtime_ns
        return None

    async def _update(self, schedule: Schedule) -> IngressStatus:
        digest = routes_digest(schedule.routes)
        try:
            plan, refused = await asyncio.to_thread(self._plan, schedule)
            # The report's digests include the refused routes, which a client cannot leave out.
            scheduled = self._with_certificates(IngressPlan(routes=list(schedule.routes)))
            is_settled, serving = await asyncio.to_thread(self._publish, self._with_certificates(plan))
        except (OSError, ValueError, lithos.ConfigError, msgspec.MsgspecError) as error:
            return IngressStatus(routes=digest, faults=[IngressFault(str(error).splitlines()[0])])
        return msgspec.structs.replace(
            serving,
            routes=digest if is_settled else None,
            options=options_digest(schedule.routes),
            balancing=balancing_digest(schedule.routes),
            faults=refused + serving.faults,
            is_enabled=self._has_label(),
            certificates=None if serving.certificates is None else scheduled.certificates_digest,
        )

    def _with_assets(self, status: IngressStatus) -> IngressStatus:
        if self.assets is None:
            return status
        faults = [*status.faults, *self.assets.faults.values()]
        served = self.assets.digests.keys() if status.asset_services is None else status.asset_services
        digests = {service: digest for service, digest in self.assets.digests.items() if service in served}
        return msgspec.structs.replace(status, assets=digests, faults=faults)

    def _has_label(self) -> bool:
        label = self._settings.ingress.label
        return not label or found_at(self._machine(), "labels", label) not in (None, False, "false")

    def _plan(self, schedule: Schedule) -> tuple[IngressPlan, list[IngressFault]]:
        plan, routes = IngressPlan(front_proxy=read_front_proxies().own), schedule.routes
        if not routes or not self._has_label():
            return plan, []
        master = Path(self._settings.lithos.master)
        config = lithos.read_master(master).value
        sandbox_of = cache(lambda name: lithos.sandbox_of(lithos.Places.of(config, master), name).value)
        services, problems = msgspec.convert(schedule.document["network"], lithos.ServiceMap).services, []
        with contextlib.suppress(OSError):  # on a full disk, the routes matter more
            self._files.mark_overlaps([name for name in services if any(ip.entry for ip in services[name].release_ips)])
        virtual_ips = ipaddress.IPv4Network(config.service_addresses)
        for route in (scheduled for scheduled in routes if scheduled.service in services):
            service = services[route.service]
            try:
                problem = sandbox_problem(route, sandbox_of(service.sandbox).allowances)
            except lithos.ConfigError as error:
                problem = str(error).splitlines()[0]
            if plan.front_proxy is not None:
                problem = problem or plan.front_proxy.problem_with(route)
            problem = problem or _maintenance_problem(route, schedule)
            if problem is None:
                plan.routes.append(route)
                if schedule.role(route.role).maintenance_services:
                    plan.maintenance[route.role] = schedule.partial_state_of(route.role).maintenance
                plan.addresses[route.service] = str(virtual_ips[service.number])
                if route.auth_service in services:
                    plan.addresses[route.auth_service] = str(virtual_ips[services[route.auth_service].number])
                if route.sticky:
                    instances = [str(virtual_ips[ip.number]) for ip in service.instance_ips]
                    plan.instance_addresses[route.service] = instances
                if service.release_ips:
                    plan.release_addresses[route.service] = [str(virtual_ips[ip.number]) for ip in service.release_ips]
                if route.is_http and route.service not in plan.versions:
                    plan.versions[route.service] = version_label(schedule, route.role, service)
            else:
                port = None if route.terminated_domain else route.ports[0]
                problems.append(IngressFault(f"{route.service}: {problem}", port, route.domain, [route.role]))
        asset_paths = {
            f"{role}/{daemon}": parse_assets(source.setting)[1]
            for role, part in schedule.roles.items()
            for daemon, sources in part.asset_sources.items()
            for source in sources
        }
        return msgspec.structs.replace(plan, proxies=_read_proxies(), asset_paths=asset_paths), problems

    def _with_certificates(self, plan: IngressPlan) -> IngressPlan:
        if (source := self.certificates) is None:
            return plan
        domains = {route.terminated_domain for route in plan.routes if route.terminated_domain}
        certificates = {domain: pem for domain in sorted(domains) if (pem := source.pem_for(domain))}
        awaited = sorted(filter(source.can_order, domains - certificates.keys()))
        return msgspec.structs.replace(
            plan, certificates=certificates, awaited_certificates=awaited, thumbprint=source.thumbprint
        )

    def _publish(self, plan: IngressPlan) -> tuple[bool, IngressStatus]:
        """Write the plan if it has changed. Return whether the wait for the ingress is over, and its status."""
        path, text = self._path, encode_plan(plan)
        missing_since, self._missing_since = self._missing_since, None
        if not plan.routes:
            path.unlink(missing_ok=True)
            return True, IngressStatus(front_proxy=plan.front_proxy)
        if not path.exists() or path.read_bytes() != text:
            write_whole(path, text, mode=0o640, durable=True)
        status = self._read_status()
        if status is not None and (status.routes is None or _serves(status, plan)):
            return True, status if status.routes is not None else IngressStatus(faults=status.faults)
        self._missing_since = missing_since or time.monotonic()
        if time.monotonic() - self._missing_since <= START_WITHIN_S:
            return False, status or IngressStatus()
        cause = "it is not running" if status is None else "it does not apply its new routes"
        return True, IngressStatus(faults=[IngressFault(f"{cause}; see `systemctl status manor-ingress` there")])

    def _read_status(self) -> IngressStatus | None:
        """Return the ingress's status, or None if it has written none.

        It has no digest if the ingress cannot read its plan, or is still that of an older release.
        """
        directory = Path(self._settings.ingress.runtime_dir)
        with contextlib.suppress(FileNotFoundError):
            return msgspec.json.decode((directory / SERVING_FILE).read_bytes(), type=IngressStatus)
        with contextlib.suppress(FileNotFoundError):
            texts = msgspec.json.decode((directory / STATUS_FILE).read_bytes(), type=list[str])
            return IngressStatus(routes=None, faults=[IngressFault(text) for text in texts])
        return None
