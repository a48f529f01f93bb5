"""The `roles.yaml` scheduler: instance counts, autoscaling, placement, rolling updates, rollback and cron jobs.

    parents --merge--> state --actions, updates--> wanted counts --placement--> schedule

Start with `round.py`. `model/declaration.py` is the file format, `model/role_state.py` what is carried from round to
round, and `model/rules/` has the rules that clients apply too.

Rules that are not obvious:

- Entry names end in `-a` or `-b` and nothing else, because users' templates rely on it. Every second release therefore
  shares its metric labels with an earlier one, and the health query's window is shortened instead. There is no query
  while a node still reports the earlier one's image as failing.
- A failed version never gains instances, even if the wanted count rises.
- A node whose report has not arrived, as after a leader change, keeps its instances: unknown labels are not missing
  labels.
- The very first schedule waits up to five seconds for reports, so that instances need not be moved soon after.
- A command before a first version waits 2, 4, 8 and then 10 s for each retry that `first_version.py` allows.
"""
