"""Tell from a command line which database servers it starts. `instance/database_lock.py` acts on that."""
