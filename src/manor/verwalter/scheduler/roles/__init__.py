"""The scheduler that `roles.yaml` declares: how many, where, and how to update. A pure function like any other.

    parents --merge--> state --actions, versions, updates--> wanted counts --placement--> schedule

Read `round.py` first; `declaration.py` is the file's format, `state.py` what is remembered, `rollout.py` how a role
gets from one version to another.
"""
