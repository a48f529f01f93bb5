"""The times that several waits share, in seconds. One that only a single condition needs is defined beside it."""

from __future__ import annotations

from typing import Final

FAST_POLL_S: Final = 0.1  # for a step that every deployment waits for
SLOW_POLL_S: Final = 1.0  # for one that takes long, or whose check repeats a change

STAYS_UP_S: Final = 3.0  # an update's default `min-age`
SCHEDULED_WITHIN_S: Final = 3.0  # the queried node's schedule may be behind the leader's
SEEN_WITHIN_S: Final = 10.0  # a release or a request that was just sent shows in the queried node's schedule
REPORT_ARRIVES_WITHIN_S: Final = 10.0  # a healthy node tells the leader of a change, also a new leader
REJOINS_WITHIN_S: Final = 15.0  # a verwalter that restarts, as in an upgrade, is in touch with the others again
SSH_RESPONDS_WITHIN_S: Final = 20.0
PLACED_WITHIN_S: Final = 30.0  # a node may first have to fetch the image
REPORTED_WITHIN_S: Final = 45.0  # enough for an election, and for the new leader to declare a node dead
LEADER_WITHIN_S: Final = 180.0
ROLLED_BACK_WITHIN_S: Final = 180.0
SETTLES_WITHIN_S: Final = 300.0  # services start or stop, unless their own limits are longer
