"""Scheduling on the leader: collect the cluster's state, run a scheduler on it, and publish the schedule.

Start with `rounds.py`. `input.py` builds the scheduler's input, `engines.py` lists the engines, `worker.py` is their
sandboxed process and `runner.py` its client. `roles/` is the `roles.yaml` scheduler. Schedulers are pure functions, so
`explain.py` explains a decision by running it again.
"""
