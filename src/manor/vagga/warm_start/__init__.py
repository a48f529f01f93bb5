"""The fast path: run a command from its cached plan, with almost no imports.

`entry.py` and `warm_start/` import almost nothing and call the launcher. While the kernel creates the container, they
check that the plan's inputs are unchanged; only then does `manor-init` start the command. Everything else goes through
`cli/main.py`, which makes a plan and then executes `warm_start/runner.py`, so the waiting process is always small. The
`vagga` script starts Python without `site` and loads it only when needed.
"""
