"""Exit statuses of the scripts that run in a database's container; see `shell/database_prelude.sh`."""

from __future__ import annotations

from typing import Final

UNAVAILABLE: Final = 69  # the script has done nothing, for lack of a client or a login
NO_SHELL: Final = 127
