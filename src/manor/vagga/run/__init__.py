"""Running commands: launch plans, command arguments, `!Supervise` and its network.

`supervisor.py` and `bridge.py` also serve `manor up`. vagga's policies for them are `supervise.py` and `network.py`.
"""
