"""Add and remove receivers of alerts: change the cluster record, and wait until every agent uses it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT
from manor.deploy.client.wait import Waiting
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.credentials import require_current_release
from manor.deploy.provision.joining import in_parallel, wait_until
from manor.deploy.provision.record import AlertReceiver, Record, with_receiver, without_receiver
from manor.deploy.provision.ssh_nodes import SshNodes
from manor.deploy.provision.survey import publish, survey_cluster
from manor.http.client import Client

RECEIVERS_MAX: Final = 20
RELOADED_WITHIN_S: Final = 60.0
SENT_WITHIN_S: Final = 70.0  # longer than an agent waits for a receiver


class ReceiverInfo(msgspec.Struct, frozen=True):
    receiver: str  # a description without secrets
    id: str | None = None  # None for one of alerts.yaml


class ListedReceiver(ReceiverInfo, frozen=True):
    deployments: bool = False


class Delivery(ReceiverInfo, frozen=True):
    error: str | None = None


class _Listing(msgspec.Struct):
    receivers: list[ListedReceiver]


class _TestResult(msgspec.Struct):
    receivers: list[Delivery]


def list_receivers(agent: Client) -> list[ListedReceiver]:
    """Return the receivers that a cantal agent uses. Raises ManorError."""
    return agent.get("/v1/alerts/receivers", _Listing).receivers


def send_test(agent: Client, id: str | None) -> list[Delivery]:
    query = "" if id is None else f"?{urlencode({'id': id})}"
    response = replace(agent, answer_within_s=SENT_WITHIN_S).send("POST", f"/v1/alerts/test{query}", {}, _TestResult)
    return response.receivers


class ClusterReceivers:
    """Changes a cluster's alert receivers, which needs root on the nodes. All methods raise ManorError."""

    def __init__(self, cluster: Cluster, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._nodes = SshNodes(cluster)
        self._survey = survey_cluster(self._nodes, cluster.file)
        require_current_release(self._survey)
        hosts = [host for host in self._survey.hosts() if host.name in self._survey.configured]
        self.agents = {host.name: cluster.agent(host, CANTAL_PORT) for host in hosts}
        # Refuse at once if an agent does not respond.
        in_parallel(list_receivers, list(self.agents.values()))

    @property
    def _record(self) -> Record:
        return self._survey.require_record()

    def find(self, receiver: AlertReceiver) -> str | None:
        receivers = self._record.live_receivers.items()
        return next((id for id, known in receivers if (known.kind, known.url) == (receiver.kind, receiver.url)), None)

    def add(self, id: str, receiver: AlertReceiver) -> None:
        record = with_receiver(self._record, id, receiver)
        if len(record.live_receivers) > RECEIVERS_MAX:
            raise ManorError(f"the cluster has {RECEIVERS_MAX} receivers already; remove one first")
        self._apply(record, id)

    def remove(self, id: str) -> None:
        if id not in self._record.receivers:
            known = ", ".join(self._record.live_receivers) or "none"
            raise ManorError(f"no receiver has that id; known: {known}")
        self._apply(without_receiver(self._record, id), id)

    def _apply(self, record: Record, id: str) -> None:
        for name, reason in publish(self._nodes, self._survey, record).items():
            self._warn(f"{reason}; {name} fetches the change from the other nodes when it is back")
            self.agents.pop(name, None)
        wanted = record.live_receivers.get(id)

        def is_applied(name: str) -> bool:
            listed = next((info for info in list_receivers(self.agents[name]) if info.id == id), None)
            if wanted is None or listed is None:
                return wanted is None and listed is None
            return listed.deployments or not wanted.deployments

        def wait_for_reload(name: str) -> None:
            awaited = Waiting("cantal to apply the change", [name], remedy="see `journalctl -u cantal` there")
            wait_until(lambda: is_applied(name), awaited, RELOADED_WITHIN_S)

        in_parallel(wait_for_reload, list(self.agents))
