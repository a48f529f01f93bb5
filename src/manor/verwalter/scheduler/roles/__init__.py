"""The `roles.yaml` scheduler: instance counts, autoscaling, placement, rolling updates, rollback and cron jobs.

    parents --merge--> state --actions, updates--> wanted counts --placement--> schedule

Start with `round.py`. `model/declaration.py` is the file format, `model/role_state.py` what is carried from round to
round, and `model/rules/` has the rules that clients apply too.
"""
