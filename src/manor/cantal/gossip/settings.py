"""Gossip settings and fixed limits.

Timeouts trade fast failure detection against false positives. Run `make simulate` before changing a default.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from manor.config.units import Duration, Range

PAYLOAD_BYTES_MAX: Final = 1_400  # outgoing; fits an Ethernet frame with header and encryption
RECEIVED_BYTES_MAX: Final = 8_192
DEPTH_MAX: Final = 6
LIST_MAX: Final = 256
TEXT_BYTES_MAX: Final = 255

MEMBERS_MAX: Final = 20_000  # twice the largest cluster that was simulated
UNREACHABLE_SHOWN_MAX: Final = 8  # ids of unreachable members in one report
HEALTH_MAX: Final = 8
REPLAY_WINDOW: Final = 256  # packets of one sender
RELAYS_MAX: Final = 256  # pings under way for others
TRIES_MAX: Final = 20_000  # pings under way of our own
WANTED_MAX: Final = 4_096  # members heard of whose record was not seen yet
WANTED_AGAIN_S: Final = 1.0  # minimum interval between requests for a record
WANTED_PER_PACKET: Final = 16
NEWS_MAX: Final = 2 * MEMBERS_MAX
RECENT_PINGS_S: Final = 10.0
AGE_S_MAX: Final = 30 * 86_400.0  # larger ages are clamped
INCARNATION_AHEAD_MS_MAX: Final = 10 * 365 * 86_400_000  # further in the future: no clock of ours, refused

SPREAD_TO: Final = 3  # members that get a new update immediately
SPREAD_PACKETS_PER_S: Final = 5  # of those packets; later updates are piggybacked
SPREAD_PACKETS_AT_ONCE: Final = 15  # after a quiet time: so the first members of a cluster know each other at once
LEAVE_TO: Final = 10  # members notified when leaving

BUCKETS: Final = 64  # of the digest
DIGEST_ANSWERS_MAX: Final = 8  # packets in answer to one digest

PULL_FROM: Final = 3  # members the table is pulled from
PULL_PAGES_IN_FLIGHT: Final = 8
PULL_TRIES: Final = 3
PULL_TIMEOUT_S: Final = 0.5
PULL_RANGE_MEMBERS: Final = 20  # about two pages a range
PULL_RANGES_MAX: Final = 256
PULL_AGAIN_S: Final = (0.1, 60.0)  # pause after a pull; doubled up to the second while pulls bring nothing
UNPROVEN_MAX: Final = 256  # requests waiting for address verification
PAGES_PER_S: Final = 1_000  # across all requesters: at most 1.4 MB/s

RESTORED_HOSTS_PER_S: Final = 50  # stored addresses contacted at start
HOSTS_MAX: Final = 50_000  # addresses waiting for a first answer
UNCONFIRMED_FOR_S: Final = 3_600.0  # a member from storage is dropped after this time without contact
REMOVE_LEFT_AFTER_S: Final = 3_600.0  # tombstone lifetime
UPKEEP_EVERY_S: Final = 10.0
ACCUSED_PING_EVERY_S: Final = 1.0
HEAR_FIRST_S: Final = 0.2  # time to read queued packets after a process pause

DUPLICATES_TO_WARN: Final = 3  # packets with our own id from elsewhere within DUPLICATE_WINDOW_S
DUPLICATE_WINDOW_S: Final = 60.0


Time = Annotated[Duration, Range(0.01, 86_400)]
Count = Annotated[int, Range(0, 1_000)]


class GossipSettings(msgspec.Struct, frozen=True, kw_only=True):
    """`gossip.*` of agent.yaml. Times in seconds."""

    probe_interval: Time = 1.0
    probes_per_round: Count | None = None  # None: by the number of members, see `probes_in_round`
    probe_timeout_min: Time = 0.2
    probe_timeout_max: Time = 1.0
    indirect_probes: Count = 3
    probe_deadline: Time = 2.0
    suspicion_min: Time = 4.0
    suspicion_max: Time | None = None  # None: 6 x suspicion-min
    suspicion_confirmations: Count | None = None  # None: 3, but 0 in clusters of fewer than 5
    retransmit: Count | None = None  # None: by the number of members, see `retransmissions`
    updates_per_packet: Count = LIST_MAX  # as many as fit
    friends_per_packet: Count = 3
    digest_interval: Time = 30.0
    dead_probe_interval: Time = 1.0
    join_retries: Count = 5
    join_first: Time = 0.1
    join_factor: Annotated[float, Range(1, 100)] = 2.0
    join_cap: Time = 3_600.0
    seed_retry: Time = 30.0
    remove_after: Annotated[Duration, Range(0.01, 30 * 86_400)] = 48 * 3_600.0  # dead
    link_memory: Time = 60.0

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        if self.suspicion_max is not None and self.suspicion_max < self.suspicion_min:
            yield ("suspicion-max",), f"shorter than suspicion-min; use at least {self.suspicion_min:g} s"
        if self.probe_deadline <= self.probe_timeout_max:
            yield (
                ("probe-deadline",),
                f"not longer than probe-timeout-max; use more than {self.probe_timeout_max:g} s",
            )

    def probes_in_round(self, members: int) -> int:
        """Below 26 members each is probed every 5 rounds."""
        if self.probes_per_round is not None:
            return min(self.probes_per_round, members)
        return min(max(math.ceil(members / 5), 1), 5)

    def retransmissions(self, members: int) -> int:
        """How often one node sends one update."""
        return self.retransmit if self.retransmit is not None else 4 * math.ceil(math.log2(members + 1))

    def confirmations(self, members: int) -> int:
        """Return the number of confirmations that reduces the suspicion timeout to its minimum."""
        if members < 5:
            return 0
        return self.suspicion_confirmations if self.suspicion_confirmations is not None else 3

    def suspicion_s(self, confirmed: int, members: int) -> float:
        """Return the suspicion timeout after `confirmed` independent confirmations."""
        wanted = self.confirmations(members)
        if confirmed >= wanted:
            return self.suspicion_min
        longest = self.suspicion_max if self.suspicion_max is not None else 6 * self.suspicion_min
        return longest - (longest - self.suspicion_min) * math.log(confirmed + 1) / math.log(wanted + 1)

    def dead_probe_chance(self, members: int) -> float:
        """Whether a node tries a dead member this time: about three a second in a whole cluster of any size."""
        return min(1.0, 3 * self.dead_probe_interval / max(members, 1))


DEFAULTS: Final = GossipSettings()

assert DEFAULTS.probe_timeout_max < DEFAULTS.probe_deadline  # the relays need the time between
assert DEFAULTS.probe_deadline + DEFAULTS.suspicion_min < 10 - 2  # a death is known everywhere within 10 s
assert DEFAULTS.suspicion_min > 3 * ACCUSED_PING_EVERY_S  # the accused hears of it at least three times
assert DEFAULTS.probe_deadline * (1 + HEALTH_MAX) / 2 < RECENT_PINGS_S  # so that `got_direct` can be told
assert PULL_TRIES * PULL_TIMEOUT_S < 5.0
assert DEFAULTS.friends_per_packet + WANTED_PER_PACKET <= LIST_MAX
