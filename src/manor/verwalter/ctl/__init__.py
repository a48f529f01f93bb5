"""`verwalter-ctl`: shows and does everything that any node can, and plays schedulers and elections without a cluster.

`command.py` is the table of subcommands; their code is by what they do: show an answer (`queries.py`), change something
(`actions.py`), or work without a daemon (`offline.py`, `credentials.py`).
"""

from manor.verwalter.ctl.command import main

__all__ = ["main"]
