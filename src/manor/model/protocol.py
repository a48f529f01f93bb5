"""The protocol number, which says whether a command and a node fit together.

Raise it in a release whose commands need something that the nodes of the last release lack, or the other way round.
A node has it in its report and in `PROTOCOL_FILE`, and `deploy/client/protocol_check.py` compares it. Daemons compare
nothing: they work with those of the previous protocol, because `manor setup` upgrades one node at a time.
"""

from __future__ import annotations

from typing import Final

PROTOCOL: Final = 2
# Releases up to 1.1.0 state no number.
UNSTATED_PROTOCOL: Final = 1
PROTOCOL_FILE: Final = "/usr/lib/manor/protocol"
