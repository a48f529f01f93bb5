"""Keeps released Python programs working, so that no other package has to.

`tables/` says what has changed in each package, in the terms of `changes.py`; start there. `imports.py` serves old
paths and names, and `adapters.py` old arguments and members. `retired/` has the code that only released programs call.
Each use of something old gives a `DeprecationWarning`.

Only the import hook in `manor/__init__.py` refers to this package, and manor's own programs run without it.
"""
