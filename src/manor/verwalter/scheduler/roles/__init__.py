"""The `roles.yaml` scheduler: instance counts, autoscaling, placement, rolling updates, rollback and cron jobs.

    parents --merge--> state --actions, updates--> wanted counts --placement--> schedule

Start with `round.py`. `declaration.py` is the file format, and `state.py` what is carried from round to round.
"""
