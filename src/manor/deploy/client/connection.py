"""A command's connection to the cluster. It retries, and leaves a node that is down, cut off or without a leader."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar, overload
from urllib.parse import urlencode

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deploy.client import protocol_check
from manor.deploy.client import wait as waiting
from manor.deploy.client.changes import may_have_arrived
from manor.deploy.client.responses import Responses
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.wait import (
    EVERY_S,
    QUICK_S,
    QUIET_S,
    Done,
    Outcome,
    Say,
    Unknown,
    awaited_response,
    is_temporary,
    is_unconfirmed,
    now,
    poll,
    queried_node,
    retry,
    to_stderr,
)
from manor.http.client import Call, Client, ClientError, NoAnswer, NoConnection, Refused
from manor.model.actions import Action, ActionResult, read_result
from manor.model.limits import RESTART_WITHIN_S
from manor.model.responses import CurrentSchedule, NodeInfo

MAX_AGE_S: Final = 2.0  # of a response that is used again: someone else may deploy during a build
_BRIEF_NODES: Final = "/v1/nodes?brief=1"

T = TypeVar("T")


class Connection:
    """Requests and waits through a client. One from `Cluster.any_agent` can move to another node."""

    def __init__(self, agent: Client, say: Say = to_stderr) -> None:
        self.agent = agent
        self.say = say
        self._responses = Responses(agent, MAX_AGE_S)
        self._led_at = -math.inf
        self._schedule_hash = ""

    @overload
    def get(self, path: str, into: type[T]) -> T: ...
    @overload
    def get(self, path: str, into: Any = ...) -> Any: ...
    def get(self, path: str, into: Any = Any) -> Any:
        """Return a response that is neither older than MAX_AGE_S, nor than this connection's last change or wait."""
        known = self._responses.known(path, into)  # an attempt starts a thread for its alarm
        return self._retry(lambda: self._responses.get(path, into)) if known is None else known

    def read_ahead(self, *paths: str) -> None:
        """Request in one round trip what `get` is about to be asked for."""
        self._responses.read_ahead(paths)

    def check_protocol(self) -> None:
        """Compare the live nodes' protocol numbers with this program's. Raises OtherProtocol.

        It sends no request once all are known, or if they were read ahead. It does not wait for a leader, which alone
        has all reports, so each attempt at an action checks again.
        """
        if not protocol_check.is_due():
            return
        self.read_ahead(_BRIEF_NODES)
        nodes: dict[str, NodeInfo] | None = self._responses.known(_BRIEF_NODES, dict[str, NodeInfo])
        if nodes:
            live = {name: node for name, node in nodes.items() if node.state != "dead"}
            protocol_check.check_protocols({name: node.protocol for name, node in live.items()})

    def view(self, *, needs_leader: bool = False) -> ClusterView:
        """Return the cluster. A command that changes it needs a leader's view, which has all reports."""
        return self.wait(lambda snapshot: Done(snapshot.view), within_s=0, needs_leader=needs_leader)

    def submit(self, action: Action) -> ActionResult | None:
        """Send an action to the scheduler, and return its result once a majority of the nodes has stored it.

        A custom scheduler may give no result. Raises ClientError.
        """
        return read_result(self._send_action(action.to_document()))

    def prepare_call(self, action: Action) -> Call:
        """Return the request of an action that the caller sends once, together with others."""
        self.check_protocol()
        return Call("POST", "/v1/action", self._prepare_change(action.to_document()))

    def _prepare_change(self, document: dict[str, Any]) -> dict[str, Any]:
        self._responses.clear()
        return {**document, "request_id": secrets.token_hex(8)}

    def _send_action(self, document: dict[str, Any]) -> Any:
        """Send an action, and again while the leader changes or a node restarts.

        The id tells the scheduler that it is the same one. Once the action may have lasted, a failure says so: a custom
        scheduler may be refusing its repetition.
        """
        request = self._prepare_change(document)
        failures: list[ClientError] = []

        def send() -> Any:
            self.check_protocol()
            # The next attempt may find a leader, and so other reports.
            self._responses.clear()
            try:
                return self.agent.send_action(request)
            except ClientError as error:
                failures.append(error)
                raise

        try:
            response = self._retry(send)
        except ClientError as error:
            earlier = _last(failures, is_unconfirmed) or _last(failures, may_have_arrived)
            if earlier is not None and earlier is not error and (is_unconfirmed(earlier) or is_temporary(error)):
                raise _with_later_failure(earlier, str(error)) from error
            raise
        result = read_result(response)
        if result is not None and not result.ok and (unconfirmed := _last(failures, is_unconfirmed)):
            raise _with_later_failure(unconfirmed, result.error or "refused")
        return response

    def wait(
        self,
        condition: Callable[[ClusterSnapshot], Outcome[T]],
        *,
        within_s: float,
        every_s: float = EVERY_S,
        quiet_s: float = QUIET_S,
        unknown_within_s: float = RESTART_WITHIN_S,
        error: Callable[[str], Exception] | None = None,
        needs_leader: bool = True,
        wake_on_schedule: bool = False,
    ) -> T:
        """Evaluate a condition on new snapshots until it is done, and return its value. See `poll`.

        Args:
            needs_leader: an outcome counts only if it comes from a node that has a leader.
            wake_on_schedule: a new schedule cuts the pause short.
        """
        self._responses.clear()
        snapshot = ClusterSnapshot(self.agent)

        def check(waited_s: float) -> Outcome[T]:
            nonlocal snapshot
            snapshot = ClusterSnapshot(self.agent, now(), waited_s)
            try:
                outcome = condition(snapshot)
                if needs_leader and now() - self._led_at >= MAX_AGE_S:
                    snapshot.require_leader()
                    self._led_at = now()
            except ClientError as failure:
                self._leave_after(failure)
                raise
            return outcome

        return poll(
            check,
            within_s=within_s,
            say=self.say,
            every_s=every_s,
            quiet_s=quiet_s,
            unknown_within_s=unknown_within_s,
            error=error,
            pause=self._wait_for_schedule if wake_on_schedule else None,
            queried=lambda: snapshot.forwarded_to or queried_node(self.agent),
        )

    def reporting_to(self, say: Say) -> Connection:
        """Return a connection for one step of a change, with its own output. No earlier response is used again."""
        self._responses.clear()
        return Connection(self.agent, say)

    def leave(self) -> None:
        """Choose the node again before the next request. One with a leader is preferred."""
        self._led_at = -math.inf
        if isinstance(self.agent, Client) and self.agent.failover is not None:
            self.agent.failover.note_failure()

    def _retry(self, request: Callable[[], T]) -> T:
        def attempt() -> T:
            try:
                return request()
            except ClientError as failure:
                self._leave_after(failure)
                raise

        return retry(attempt, self.say, self.agent)

    def _leave_after(self, failure: ClientError) -> None:
        if isinstance(failure, Unknown | NoConnection) or (isinstance(failure, Refused) and failure.status == 503):
            self.leave()

    def _wait_for_schedule(self, at_most_s: float) -> None:
        """Sleep until the node has another schedule. The first call returns at once."""
        if not isinstance(self.agent, Client):
            return waiting.clock.sleep(at_most_s)
        query = urlencode({"hash": self._schedule_hash, "timeout": round(at_most_s * 1000)})
        briefly = replace(self.agent, answer_within_s=at_most_s + QUICK_S)
        try:
            with waiting.announce_if_slow(awaited_response(queried_node(self.agent)), self.say):
                self._schedule_hash = briefly.get(f"/v1/next-schedule?{query}", CurrentSchedule).hash
        except NoAnswer:
            self.leave()
        except ClientError:
            # The next check finds the cause.
            waiting.clock.sleep(at_most_s)


def require_applied(result: ActionResult | None, subject: str, error: type[ManorError] = ManorError) -> ActionResult:
    """Return the result of an action on nodes or volumes, unless the scheduler has refused or ignored it."""
    if result is None or not result.ok:
        raise error((result and result.error) or f"the cluster's scheduler does not manage {subject}")
    return result


def _last(failures: Sequence[ClientError], matches: Callable[[ClientError], bool]) -> ClientError | None:
    return next(filter(matches, reversed(failures)), None)


def _with_later_failure(earlier: ClientError, failure: str) -> ClientError:
    text = f"{earlier} (sent again: {failure})"
    return Refused(text, earlier.status, earlier.document) if isinstance(earlier, Refused) else NoConnection(text)
