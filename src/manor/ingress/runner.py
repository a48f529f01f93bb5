"""manor-ingress.service: run nginx for as long as there is a plan, and turn its access log into request metrics.

It has a user of its own, so the process that faces the internet cannot read the cluster key, and it keeps serving while
verwalter restarts. Usage: python -m manor.ingress.runner PLAN_DIR RUNTIME_DIR [OLD_PID]

With OLD_PID (`systemctl reload`), it replaces that runner and adopts its nginx, so an upgrade closes no connection.
"""

from __future__ import annotations

if __name__ == "__main__":
    from manor.host.kernel.startup import preload_msgspec

    preload_msgspec()

import contextlib
import hashlib
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from manor.config.polling import polls, wait_for
from manor.host.kernel import pidfds
from manor.host.kernel.files import locked_directory, write_whole
from manor.host.kernel.sd_notify import notify
from manor.host.lithos_files.ingress_ports import INGRESS_PORTS_FILE, IngressPort
from manor.ingress.access_log import AccessLog
from manor.ingress.isolation import rejected_roles, without_roles
from manor.ingress.listeners import (
    Listener,
    find_bind_error,
    find_not_open,
    is_supported,
    listeners_in,
    listeners_of,
    public_ports,
    web_listeners,
)
from manor.ingress.locations import location_files
from manor.ingress.metrics import FailureCounter, count_requests
from manor.ingress.nginx import PLACEHOLDER, PLAN_FILE, STATUS_FILE, render
from manor.ingress.nginx_build import NGINX, read_nginx_build
from manor.ingress.nginx_syntax import FILE_PREFIX
from manor.ingress.plan import IngressPlan
from manor.ingress.probes import Prober
from manor.ingress.request_files import RequestFiles
from manor.ingress.schemes import SchemeDetector
from manor.ingress.stored_plan import decode_plan
from manor.ingress.tls_hops import SOCKET_PREFIX
from manor.ingress.upload_socket import offer_relay
from manor.model.ingress.front_proxy import FrontProxy
from manor.model.ingress.routes import HTTP_PORTS
from manor.model.ingress.status import (
    SERVING_FILE,
    IngressFault,
    IngressStatus,
    balancing_digest,
    options_digest,
    routes_digest,
)

POLL_INTERVAL_S: Final = 0.25
RETRY_S: Final = 2.0
UPGRADE_WITHIN_S: Final = 10.0
OPEN_WITHIN_S: Final = 10.0
_RELOAD_WITHIN_S: Final = 5.0
# A process cannot drop metric series, so it is replaced when it has this many old version labels.
RETIRED_VERSIONS_MAX: Final = 30
_SETTLED_S: Final = 90.0
# nginx needs tables of 400 kB and more only while it reads a `map`. glibc would leave them on the master's heap.
_MALLOC: Final = {"MALLOC_MMAP_THRESHOLD_": "393216", "MALLOC_TRIM_THRESHOLD_": "786432"}
_MAKE_PLACEHOLDER: Final = "from manor.verwalter.certificates import pem; print(pem.self_signed_placeholder())"


class VersionLabels:
    """The version labels that this process has had series for.

    Its successor does not know which pages used to work, and could not blame a release that arrives at that moment.
    So the process is replaced early, between two releases, if they leave the time for that.
    """

    def __init__(self) -> None:
        self._seen: set[tuple[str, str]] = set()
        self.replace_at = float("inf")

    def record(self, versions: Mapping[str, str], now: float) -> None:
        self._seen |= versions.items()
        retired = len(self._seen) - len(versions)
        if retired > RETIRED_VERSIONS_MAX:
            self.replace_at = now
        elif retired > RETIRED_VERSIONS_MAX // 2:
            self.replace_at = now + _SETTLED_S


def main() -> int:
    plan_file, directory = Path(sys.argv[1], PLAN_FILE), Path(sys.argv[2])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with contextlib.suppress(FileExistsError):
        os.mkfifo(directory / "requests", 0o600)
    pipe = os.open(directory / "requests", os.O_RDWR)
    if sys.argv[3:] and not _replace_runner(int(sys.argv[3]), directory):
        return 0
    offer_relay(directory)
    versions = dict[str, str]()
    labels = VersionLabels()
    # The loop below reports a plan that cannot be read.
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        versions |= _read_plan(plan_file).versions
    access_log = AccessLog(Path(os.environ["ACCESS_LOG_DIR"])) if "ACCESS_LOG_DIR" in os.environ else None
    if access_log is not None:
        threading.Thread(target=access_log.run, daemon=True).start()
    in_maintenance = set[str]()
    failures = FailureCounter()
    schemes = SchemeDetector(directory)
    prober = Prober(schemes.record)
    counted = [pipe, versions, access_log, in_maintenance, failures, prober]
    threading.Thread(target=count_requests, args=counted, daemon=True).start()
    applied, retry_at = None, 0.0
    status = IngressStatus()
    with contextlib.closing(Nginx(directory, RequestFiles(plan_file.absolute().parent))) as nginx:
        if sys.argv[3:]:
            nginx.adopt()
        while not nginx.has_exited:
            try:
                found = plan_file.stat()
            except FileNotFoundError:
                return 0
            if (found.st_ino, found.st_mtime_ns) != applied or time.monotonic() >= retry_at:
                digest = None
                options = None
                balancing = None
                certificates = None
                pages: dict[str, int] = {}
                asset_services: list[str] = []
                try:
                    plan = schemes.complete(_read_plan(plan_file))
                    digest = routes_digest(plan.routes)
                    options = options_digest(plan.routes)
                    balancing = balancing_digest(plan.routes)
                    certificates = plan.certificates_digest
                    versions |= plan.versions
                    labels.record(plan.versions, time.monotonic())
                    in_maintenance |= plan.services_in_maintenance
                    problems = nginx.serve(plan)
                    in_maintenance &= plan.services_in_maintenance
                    prober.plan = plan
                    failures.keep_only(plan.addresses)
                    if not nginx.is_reloading:
                        pages = plan.page_checksums
                        asset_services = sorted(plan.asset_paths)
                except (OSError, msgspec.MsgspecError) as error:
                    problems = [IngressFault(f"cannot apply {plan_file}: {error}")]
                applied = found.st_ino, found.st_mtime_ns
                retry_at = time.monotonic() + RETRY_S if problems or nginx.is_reloading else float("inf")
                status = IngressStatus(
                    routes=digest,
                    options=options,
                    balancing=balancing,
                    faults=problems,
                    is_reloaded=nginx.is_reloaded,
                    in_maintenance=sorted(in_maintenance),
                    certificates=certificates,
                    pages=pages,
                    asset_services=asset_services,
                    failed_requests=failures.counts,
                    front_proxy=nginx.front_proxy,
                    undecided_schemes=schemes.undecided,
                )
                write_whole(directory / SERVING_FILE, msgspec.json.encode(status))
                write_whole(directory / STATUS_FILE, msgspec.json.encode([fault.text for fault in problems]))
            elif failures.counts != status.failed_requests:
                status = msgspec.structs.replace(status, failed_requests=failures.counts)
                # nginx must keep serving even if the status cannot be written.
                with contextlib.suppress(OSError):
                    write_whole(directory / SERVING_FILE, msgspec.json.encode(status))
            if time.monotonic() >= labels.replace_at:
                labels.replace_at = float("inf")
                # If the replacement fails, the next plan causes another attempt.
                with contextlib.suppress(OSError):
                    subprocess.run([sys.executable, "-Im", __spec__.name, *sys.argv[1:3], str(os.getpid())])
            time.sleep(POLL_INTERVAL_S)
            if schemes.poll():
                retry_at = 0.0
    return 1


def _read_plan(file: Path) -> IngressPlan:
    return decode_plan(file.read_bytes())


def _replace_runner(pid: int, directory: Path) -> bool:
    """Fork, and make the child the unit's main process. Returns whether the caller is now that process."""
    old, parent = pidfds.open_pidfd(pid), pidfds.open_pidfd(os.getpid())
    if os.fork():
        return False
    # Once its parent has exited, this process is a child of systemd, which can wait for it.
    pidfds.wait_readable(parent)
    with locked_directory(directory):
        # If the old runner has exited, a concurrent reload has already replaced it.
        if pidfds.wait_readable(old, 0):
            return False
        notify(f"MAINPID={os.getpid()}")
        # SIGTERM would make the old runner stop nginx.
        pidfds.send_signal(old, signal.SIGKILL)
        pidfds.wait_readable(old)
    for file in Path(os.environ["PROMETHEUS_MULTIPROC_DIR"]).glob("*.db"):
        file.unlink()
    return True


class Nginx:
    """The nginx process. A port or certificate that it would reject is left out, so that all others still work."""

    def __init__(self, directory: Path, files: RequestFiles | None = None) -> None:
        self._directory = directory
        self._files = files
        # This is a pidfd of nginx's master process.
        self._master: int | None = None
        self._config = ""
        self._bound: set[Listener] = set()
        # These listeners are in nginx.conf, but have not been seen open yet.
        self._opening: set[Listener] = set()
        # These are the ports that were last written for lithos.
        self._ports: list[IngressPort] | None = None
        # Another program holds the ports of these listeners on IPv6.
        self._half_taken: set[Listener] = set()
        # These workers predate the last reload, and still accepted connections when last seen.
        self._old_workers: set[str] = set()
        # This is true while new connections are known to get the current configuration.
        self.is_reloaded = True
        self.front_proxy: FrontProxy | None = None

    @property
    def has_exited(self) -> bool:
        return self._master is not None and pidfds.wait_readable(self._master, 0)

    @property
    def is_reloading(self) -> bool:
        """Return whether workers with an earlier configuration accepted connections at the end of `serve`."""
        return bool(self._old_workers)

    def adopt(self) -> None:
        """Take over the nginx of a previous runner, and upgrade it if its executable or a library was replaced."""
        if (pid := self._read_pid()) is None:
            return
        self._master, self._config = pidfds.open_pidfd(pid), (self._directory / "nginx.conf").read_text()
        self._bound = listeners_in(self._config)
        if NGINX.exists() and _runs_replaced_code(pid):
            with locked_directory(self._directory):
                self._upgrade(pid, self._master)

    def _upgrade(self, pid: int, old: int) -> None:
        """Replace the running nginx with the installed one.

        A new master inherits the listening sockets, and the old one exits when its connections have ended.
        """
        pidfds.send_signal(old, signal.SIGUSR2)
        for _ in polls(UPGRADE_WITHIN_S, 0.01):
            if (new := self._read_pid() or pid) != pid:
                break
        else:
            print("the new nginx did not start, so the old one keeps serving; reload again later", file=sys.stderr)
            return
        self._master = pidfds.open_pidfd(new)
        pidfds.send_signal(old, signal.SIGQUIT)
        os.close(old)

    def _read_pid(self) -> int | None:
        with contextlib.suppress(FileNotFoundError, ValueError):
            return int((self._directory / "nginx.pid").read_text())
        return None

    def apply(self, plan: IngressPlan) -> list[str]:
        """Serve the plan, and return the faults as text."""
        return [fault.text for fault in self.serve(plan)]

    def serve(self, plan: IngressPlan) -> list[IngressFault]:
        """Start or reload nginx if its configuration changes, and return what cannot be served."""
        if (build := read_nginx_build()) is None:
            return [IngressFault("nginx or libnginx-mod-stream is not installed; run `manor setup`")]
        problems: list[IngressFault] = []
        plan = self._choose_web_ports(plan, problems)
        available, files = self._available_listeners(plan, problems), self._write_certificates(plan, problems)
        for name, text in location_files(plan).items():
            write_whole(self._directory / name, text.encode(), mode=0o600)
            # When root starts nginx, its workers run as nobody.
            if os.geteuid() == 0:
                shutil.chown(self._directory / name, "nobody")
        config_of = partial(
            render,
            available=available,
            certificate_files=files,
            prefix=self._directory,
            files=self._files,
            build=build,
            previous=self._config,
        )
        config = config_of(plan)
        if config != self._config and (rejection := self._rejection(config)):
            roles = rejected_roles(plan, lambda trial: not self._rejection(config_of(trial)))
            config = config_of(without_roles(plan, roles))
            if not roles or self._rejection(config):
                return [IngressFault(f"nginx rejects its configuration: {rejection}")]
            text = f"nginx rejects the routes of {', '.join(roles)}, which are not served: {rejection}"
            problems.append(IngressFault(text, roles=list(roles)))
        if config != self._config:
            # The lock makes both steps one, because the next runner assumes that nginx runs nginx.conf.
            with locked_directory(self._directory):
                (self._directory / "next.conf").rename(self._directory / "nginx.conf")
                self._start_or_reload()
            for path in [*self._directory.glob("*.pem"), *self._directory.glob(f"{FILE_PREFIX}*")]:
                if path.name not in config and path.name not in self._config:
                    path.unlink()
            self._opening |= listeners_in(config) - self._bound
            self._opening &= listeners_in(config)
            self._config, self._bound = config, available
        problems += self._wait_until_listening()
        self._old_workers &= _accepting_workers(self._read_pid())
        if (ports := public_ports(plan, available - self._half_taken)) != self._ports:
            write_whole(self._directory / INGRESS_PORTS_FILE, msgspec.json.encode(ports))
            self._ports = ports
        return list({(fault.text, fault.port): fault for fault in problems}.values())

    def _wait_until_listening(self) -> list[IngressFault]:
        """Wait until nginx has opened the new ports, and return a fault for each that it has not.

        nginx does not tell whether a reload has worked.
        """
        for _ in polls(OPEN_WITHIN_S, 0.02):
            self._opening = self._opening and find_not_open(self._opening)
            if not self._opening or self.has_exited:
                break
        ports = sorted({f"{listener.port}/{listener.protocol}" for listener in self._opening})
        return [IngressFault(f"nginx has not opened {port}; see `journalctl -u manor-ingress`", port) for port in ports]

    def _rejection(self, config: str) -> str | None:
        """Write next.conf, and return nginx's objection to it."""
        (self._directory / "next.conf").write_text(config)
        checked = subprocess.run([*self._command("next.conf"), "-tq"], capture_output=True, text=True)
        if checked.returncode == 0:
            return None
        # Warnings may precede the error in the output.
        errors = re.findall(r"(?m)^[^\[\n]*\[emerg\] (?:\d+#\d+: )?(.*)", checked.stderr)
        reason = " ".join((errors[0] if errors else checked.stderr).split())
        if len(reason) > 400:
            return f"{reason[:200]}...{reason[-200:]}"
        return reason or "no reason given"

    def close(self) -> None:
        if self._master is not None and not self.has_exited:
            pidfds.send_signal(self._master, signal.SIGTERM)
            pidfds.wait_readable(self._master)

    def _command(self, config: str) -> list[str]:
        return [str(NGINX), "-e", "stderr", "-p", str(self._directory), "-c", config]

    def _start_or_reload(self) -> None:
        if self._master is not None:
            self.is_reloaded = self._reload(self._master)
            return
        for leftover in [self._directory / "nginx.pid", *self._directory.glob(f"{SOCKET_PREFIX}*")]:
            leftover.unlink(missing_ok=True)
        self._master = pidfds.open_pidfd(os.posix_spawn(NGINX, self._command("nginx.conf"), _MALLOC))
        # SIGHUP would kill nginx until it has written its pid file.
        while not self.has_exited and self._read_pid() is None:
            time.sleep(0.01)

    def _reload(self, master: int) -> bool:
        """Return whether the old workers have stopped accepting. nginx retires them only after starting new ones."""
        pid = self._read_pid()
        old = _accepting_workers(pid)
        self._old_workers = set(old)
        pidfds.send_signal(master, signal.SIGHUP)
        return bool(old and wait_for(lambda: not old & _accepting_workers(pid), _RELOAD_WITHIN_S, 0.02))

    def _available_listeners(self, plan: IngressPlan, problems: list[IngressFault]) -> set[Listener]:
        available, self._half_taken = set(), set()
        wanted = {
            listener: (route, port)
            for route in plan.routes
            for listener, port in listeners_of(route, plan.front_proxy).items()
        }
        for listener, (route, port) in wanted.items():
            if (error := self._bind_error(listener)) is None:
                available.add(listener)
            elif is_supported(listener):
                self._half_taken.add(listener._replace(address="0.0.0.0"))
                remedy = "stop the program that uses it, or publish another"
                if port != listener.port:
                    remedy = "`manor setup --behind-proxy` chooses the address and ports again"
                elif route.is_web:
                    remedy = "stop the program that uses it, or run `manor setup --behind-proxy`"
                text = f"{route.service}: cannot open port {listener.port}: {error}; {remedy}"
                problems.append(IngressFault(text, port=f"{port}/{listener.protocol}"))
        return available

    def _bind_error(self, listener: Listener) -> str | None:
        return None if listener in self._bound else find_bind_error(listener)

    def _choose_web_ports(self, plan: IngressPlan, problems: list[IngressFault]) -> IngressPlan:
        """Move to the web ports that the plan names, if they are free, and return the plan for the ports in use."""
        front_proxy = plan.front_proxy
        if self._bound and front_proxy != self.front_proxy:
            for listener in (one for port in HTTP_PORTS for one in web_listeners(port, plan.front_proxy)):
                if (error := self._bind_error(listener)) and is_supported(listener):
                    text = f"cannot move to {listener}: {error}; stop the program that uses it"
                    problems.append(IngressFault(text, port=f"{listener.port}/tcp", is_port_change=True))
                    front_proxy = self.front_proxy
        self.front_proxy = front_proxy
        proxies = front_proxy.trusted_with(plan.proxies) if front_proxy else plan.proxies
        return msgspec.structs.replace(plan, front_proxy=front_proxy, proxies=proxies)

    def _write_certificates(self, plan: IngressPlan, problems: list[IngressFault]) -> dict[str, str]:
        """Write the certificates, and return the usable files by domain.

        Files are named by content, so that a renewal changes the configuration.
        """
        files = {}
        for domain, pem in plan.certificates.items():
            path = self._directory / f"{hashlib.sha256(pem.encode()).hexdigest()}.pem"
            write_whole(path, pem.encode(), mode=0o600)
            if (problem := _certificate_problem(path)) is None:
                files[domain] = path.name
            else:
                text = f"the certificate of {domain} is unusable: {problem}; replace it"
                problems.append(IngressFault(text, port="443/tcp", domain=domain))
        if plan.proxies.sources and {route.terminated_domain for route in plan.routes} - {None, *files}:
            files[PLACEHOLDER] = self._write_placeholder()
        return files

    def _write_placeholder(self) -> str:
        """Write a self-signed certificate if there is none, and return its file name.

        A proxy that forwards only to port 443 could not pass on the challenge for a first certificate without it.
        """
        path = self._directory / "placeholder.pem"
        if not path.exists():
            made = subprocess.run([sys.executable, "-Ic", _MAKE_PLACEHOLDER], capture_output=True, check=False)
            if made.returncode:
                raise OSError(f"cannot make {path.name}: {made.stderr.decode(errors='replace')[-200:]}")
            write_whole(path, made.stdout, mode=0o600)
        return path.name


def _runs_replaced_code(pid: int) -> bool:
    """Return whether an update has replaced nginx, or a library that this process has loaded."""
    if not NGINX.samefile(f"/proc/{pid}/exe"):
        return True
    return re.search(rb"(?m)\.so\b[^/\n]* \(deleted\)$", Path(f"/proc/{pid}/maps").read_bytes()) is not None


def _accepting_workers(master: int | None) -> set[str]:
    """Return the PIDs of the workers that accept connections. A retired worker adds `is shutting down` to its title."""
    workers = set()
    with contextlib.suppress(OSError):
        for pid in Path(f"/proc/{master}/task/{master}/children").read_text().split():
            with contextlib.suppress(OSError):
                if b"shutting down" not in Path(f"/proc/{pid}/cmdline").read_bytes():
                    workers.add(pid)
    return workers


def _certificate_problem(path: Path) -> str | None:
    # The import is deferred to save memory in an ingress without certificates.
    import ssl

    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path, password="")
    except ssl.SSLError as error:
        return str(error)
    return None


if __name__ == "__main__":
    sys.exit(main())
