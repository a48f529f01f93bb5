"""Running commands: launch plans, command arguments, `!Supervise` and its network."""
