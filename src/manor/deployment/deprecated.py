"""Released functions that the plan and the verifier have replaced. Only `_aliases.py` refers to them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from manor.delivery.progress import Display
from manor.deployment.session import CallbackDisplay, Session
from manor.deployment.verifier import Goal, verify, verify_services
from manor.http.client import Client
from manor.provision.clusters import Cluster


def wait_until_ready(agent: Client, users: Sequence[str], say: Callable[[str], None] = lambda _: None) -> None:
    verify_services(agent, users, say, must_serve=False)


def report_replication(agent: Client, roles: Collection[str], say: Callable[[str], None]) -> None:
    verify(Session(agent, CallbackDisplay(say)), [Goal(project=name, replication=True, routes=()) for name in roles])


def follow_rollbacks(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display) -> int:
    goals = [Goal(project=name, version=targets[name], is_rollback=True, replication=True) for name in targets]
    verify(Session(agent, display, cluster), goals)
    return 0
