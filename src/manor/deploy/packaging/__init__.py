"""Build the nodes' Debian package from any installation of manor, for any supported target.

`deb.py` assembles the package from manor's own files (`sources.py`), the wheels of its dependencies and
generated man pages (`manuals.py`). `targets.py` lists the supported systems and cross-compiles manor-init.
"""
