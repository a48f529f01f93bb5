"""`verwalter-ctl`: the command-line client of verwalter's API, and its offline tools.

`command.py` has the table of subcommands. They read (`queries.py`), change something (`actions.py`), or work without a
daemon (`offline.py`, `credentials.py`).
"""

from manor.cli.verwalter_ctl.command import main

__all__ = ["main"]
