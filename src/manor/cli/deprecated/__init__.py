"""Released code that no command uses. Only `_aliases.py` refers to it."""
