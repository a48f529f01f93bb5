"""The rules that the scheduler enforces and that clients predict: update order, handover and readiness.

Most take a `RoleRound` from `role.py`. Outside a scheduling round, `forecast.py` makes one.
"""
