"""Alerting without a server: Prometheus rules, evaluated by one live agent, with failover to the next.

`rules.py` and `config.py` load the files. `alerts.py`, `outbox.py` and `failover.py` are the core, which has no I/O.
`service.py` drives it, with `evaluator.py` running the queries and `receivers.py` sending the notifications.
"""
