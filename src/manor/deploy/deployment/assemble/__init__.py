"""Check a project against the cluster, build its images, and assemble its frozen release.

Start with `compose_project.py` or `native_project.py`. Each `check_…` function turns facts into findings.
"""
