"""The lines of nginx's access log, as requests. `ingress/upstreams.py` defines their format."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from random import Random
from typing import Final, NamedTuple

CLIENT_LEFT: Final = b"499"
_SAMPLE_SIZE: Final = 64


class LoggedRequest(NamedTuple):
    """A request that has ended. It has a `cause` if the ingress has failed it, and a `query` only with a 5xx status."""

    service: str
    status: bytes
    cause: bytes
    seconds: float
    query: bytes
    client: bytes
    method: bytes
    url: bytes


def parse_request(head: bytes, text: bytes = b"") -> LoggedRequest | None:
    """Parse `ROLE/DAEMON STATUS[:CAUSE] SECONDS [QUERY]` and `TIME CLIENT "METHOD URL" ...`. None if malformed."""
    try:
        service, result, duration, *query = head.split()
        name = service.decode()
        seconds = float(duration)
    except ValueError:
        return None
    status, _, cause = result.partition(b":")
    # The workers of an older release send no text.
    _, client, method, url, _ = (text + b"    ").split(b" ", 4)
    return LoggedRequest(name, status, cause, seconds, b"".join(query), client, method[1:], url[:-1])


def sample_requests(
    heads: Sequence[bytes], texts: Sequence[bytes], wanted_heads: Collection[bytes] = ()
) -> Iterator[LoggedRequest]:
    """Yield the requests of a small batch, or a sample of a large one, in their order.

    The sample is random, because a fixed stride never sees some pages of a client that requests them in turn. It
    includes the requests with `wanted_heads`, and all others of the same client for the same URL.
    """
    positions: Sequence[int] = range(len(heads))
    if len(heads) > _SAMPLE_SIZE:
        chosen = set(Random(texts[0]).sample(positions, _SAMPLE_SIZE))
        if wanted_heads:
            visits = [tuple(text.split(b" ", 4)[1:4]) for text in texts]
            wanted = {visit for head, visit in zip(heads, visits, strict=True) if head in wanted_heads}
            chosen.update(position for position in positions if visits[position] in wanted)
        positions = sorted(chosen)
    return filter(None, (parse_request(heads[position], texts[position]) for position in positions))
