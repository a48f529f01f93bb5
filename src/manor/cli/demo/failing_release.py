"""The playground's release that fails only under traffic: a visit counter that looks for its store on a wrong port."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Final

from manor.cli.demo.example_site import NAME, GuestBook, StepFailed
from manor.cli.demo.wait import wait_until
from manor.http.client import Client, ClientError

_DOMAIN: Final = "counter.test"  # the ingress counts the requests for domains, not those for a published port
_OVERRIDES: Final = {
    "domain.yaml": f"services: {{web: {{x-manor: {{domains: [{_DOMAIN}]}}}}}}\n",
    # The counter has data, so only this setting has it rolled back.
    "wrong-store.yaml": (
        "services: {web: {environment: {STORE_URL: 'http://store:9001/'}}}\nx-manor: {update: {watch: rollback}}\n"
    ),
}
_PAUSE_S: Final = 0.1
_GOOD_VISITS: Final = 100  # for the new release to be compared with
_WITHIN_S: Final = 180.0


def ship_failing_release(book: GuestBook, node: str, tell: Callable[[str], None]) -> None:
    """Deploy it while `node` is visited, and wait for its rollback. Raises ManorError."""
    project = book.project.with_name("counter")
    for name, text in _OVERRIDES.items():
        (project / name).write_text(text)
    deploy = ("deploy", "--cluster", NAME, "-f", "compose.yaml", "-f", "domain.yaml")
    book.manor(*deploy, directory=project)
    earlier_failures = book.role_info("counter", node).failed_versions
    with _visiting(book.cluster.address(node)) as statuses:
        wait_until("visits", lambda: statuses.count(200) >= _GOOD_VISITS, within_s=_WITHIN_S)
        tell(f"the Compose app has served {_GOOD_VISITS} visitors")
        statuses.clear()
        try:
            output = book.manor(*deploy, "-f", "wrong-store.yaml", "--wait-for-verdict", directory=project)
        except StepFailed as error:
            output = str(error)
        failures = book.role_info("counter", node).failed_versions
        version = next((version for version in failures if version not in earlier_failures), None)
        if version is None:
            raise StepFailed(f"the release was not rolled back: {output}")
        tell(f"rolled back: {failures[version].reason}")
        wait_until("the old release", lambda: set(statuses[-20:]) == {200}, within_s=_WITHIN_S)
        tell(f"the old release serves again; {len(statuses) - statuses.count(200)} visits failed")


@contextlib.contextmanager
def _visiting(address: str) -> Iterator[list[int]]:
    """Yield the growing list of the responses' statuses."""
    statuses: list[int] = []
    done = threading.Event()

    def visit() -> None:
        while not done.wait(_PAUSE_S):
            with contextlib.suppress(ClientError):  # the ingress opens its port for the first domain
                statuses.append(Client(f"http://{address}:80").ask("GET", "/", headers={"Host": _DOMAIN}).status)

    visitor = threading.Thread(target=visit, daemon=True)
    visitor.start()
    try:
        yield statuses
    finally:
        done.set()
        visitor.join()
