"""Released functions that the conditions in `client/` have replaced. Only `_aliases.py` refers to them."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from urllib.parse import urlencode

import msgspec

from manor.client import wait as waiting
from manor.client.conditions.rollout_status import Progress, format_problems, summarize
from manor.client.conditions.service_routing import RoutingApplied
from manor.client.conditions.target_ports import ClosedTarget, TargetsOpen
from manor.client.connection import Connection
from manor.client.problems import fetch_problems
from manor.delivery.progress import Display
from manor.deployment.execute.follow import follow_releases
from manor.deployment.execute.verdicts import await_verdicts, check_verdicts
from manor.deployment.release import BuiltRelease
from manor.deployment.routes import describe_routes, routes_of
from manor.deployment.session import Session
from manor.http.client import Client, ClientError, NoAnswer
from manor.model.ingress.routes import Route
from manor.model.release import UpdateWatch
from manor.model.responses import CertificateInfo, CurrentSchedule, Kind, Problem, RoleInfo
from manor.provision.clusters import Cluster


class ScheduleWatch:
    def __init__(self) -> None:
        self._hash = ""

    def wait(self, agent: Client, at_most_s: float) -> bool:
        query = urlencode({"hash": self._hash, "timeout": round(at_most_s * 1000)})
        try:
            briefly = replace(agent, answer_within_s=at_most_s + waiting.QUICK_S)
            self._hash = briefly.get(f"/v1/next-schedule?{query}", CurrentSchedule).hash
        except NoAnswer:
            return False
        except ClientError:
            waiting.clock.sleep(at_most_s)
        return True


def follow_all(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display, *, follow: bool) -> int:
    if follow:
        follow_releases(Session(Connection(agent), display, cluster), targets)
    return 0


def report_verdicts(
    cluster: Cluster,
    agent: Client,
    targets: Mapping[str, str],
    display: Display,
    *,
    wait: bool,
    watch_s: Mapping[str, float] = {},
) -> None:
    session = Session(Connection(agent), display, cluster)
    if wait:
        await_verdicts(session, targets, watch_s)
    else:
        check_verdicts(session, targets)


def wait_for_routing(agent: Client, services: Collection[str]) -> list[str]:
    return Connection(agent).wait(RoutingApplied(services), within_s=math.inf, needs_leader=False)


def wait_for_targets(
    agent: Client, routes: Sequence[Route], nodes: Collection[str], say: Callable[[str], None]
) -> list[ClosedTarget]:
    return Connection(agent, say).wait(TargetsOpen(routes, nodes), within_s=math.inf, needs_leader=False)


def leader_problem(problems: Sequence[Problem]) -> Problem | None:
    return next((each for each in problems if each.kind == Kind.NO_LEADER or each.subject == "leader"), None)


def progress(role: RoleInfo, version: str, problems: Sequence[Problem] = ()) -> Progress:
    return summarize(role, version, problems)


def describe_problems(agent: Client, role: RoleInfo, name: str | None = None) -> str:
    return format_problems(role, name or role.sandbox, waiting.retry(lambda: fetch_problems(agent)).problems)


def update_target(role: RoleInfo) -> str | None:
    return role.update_target


def destination(role: RoleInfo) -> str | None:
    return role.destination


def unsettled_version(role: RoleInfo) -> str | None:
    return role.unsettled_version


def watch_seconds(releases: Iterable[BuiltRelease]) -> dict[str, float]:
    """Return how long each role's release is watched. Roles whose watch is off are left out."""
    watches = {
        release.name: msgspec.convert(release.metadata.get("update_watch") or {}, UpdateWatch) for release in releases
    }
    return {name: watch.seconds for name, watch in watches.items() if watch.action != "off"}


def site_urls(agent: Client, domains: Sequence[str]) -> list[str]:
    """Return `https://DOMAIN`, or `http://DOMAIN` for one that will get no certificate."""
    plain: set[str] = set()
    if domains:
        with contextlib.suppress(ClientError):  # the deployment has succeeded regardless
            plain = {
                certificate.domain
                for certificate in agent.get("/v1/certificates", list[CertificateInfo])
                if certificate.source is None
            }
    return [f"{'http' if domain in plain else 'https'}://{domain}" for domain in domains]


def describe_ports(release: BuiltRelease) -> list[str]:
    return describe_routes(routes_of(release))
