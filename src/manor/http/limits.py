"""Size limits and timeouts of the HTTP servers. Routes and services can override those for request bodies."""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

BODY_BYTES_MAX: Final = 64 * KIB
HEADER_BYTES_MAX: Final = 16 * KIB
HEADER_FIELD_BYTES_MAX: Final = 8 * KIB
CONNECTIONS_MAX: Final = 500
CONNECTIONS_PER_ADDRESS_MAX: Final = 50

HEADERS_WITHIN_S: Final = 10.0
BODY_WITHIN_S: Final = 30.0
ANSWER_WITHIN_S: Final = 120.0  # per 64 MiB of response
ANSWER_STEP_BYTES: Final = 64 * MIB
IDLE_S: Final = 600.0  # keep-alive: agents reuse their connections to each other
LINGER_S: Final = 10.0  # how long the rest of a refused request is discarded before closing
CLOSE_WITHIN_S: Final = 5.0  # how long closing waits for requests in progress

COMPRESS_ABOVE_BYTES: Final = 1 * KIB
READ_AT_ONCE_BYTES_MAX: Final = 64 * KIB  # larger responses are processed in a thread, off the event loop

FAILURES_MAX: Final = 10  # wrong credentials from one address ...
FAILURES_WITHIN_S: Final = 60.0  # ... in this time ...
LOCKED_OUT_S: Final = 60.0  # ... and it is refused for this long
FAILING_ADDRESSES_MAX: Final = 10_000  # remembered; beyond, the oldest are forgotten

assert HEADER_FIELD_BYTES_MAX <= HEADER_BYTES_MAX
assert CONNECTIONS_PER_ADDRESS_MAX < CONNECTIONS_MAX
