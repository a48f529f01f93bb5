"""Exit statuses of the scripts that run in a database's container; see `host/databases/database_prelude.sh`."""

from __future__ import annotations

from typing import Final

UNAVAILABLE: Final = 69  # the script has done nothing, for lack of a client or a login
BUSY: Final = 75  # the server is being migrated
NOT_EXECUTABLE: Final = 126
NO_SHELL: Final = 127
