"""The fast path: run a command from its cached plan, with almost no imports."""
