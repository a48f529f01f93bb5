"""What a leader does: gather everything known, run a scheduler on it, publish what comes out; and look into that later.

Read `rounds.py` first. `input.py` is the one document a scheduler sees, `engines.py` the table of engines,
`worker.py` the process they run in with its limits, `runner.py` the daemon's end of it. `roles/` is the scheduler
that `roles.yaml` declares. Since schedulers are pure functions, `explain.py` answers every question about a decision
by running it again.
"""
