"""Check a project against the cluster, build its images, and assemble its frozen release.

Start with `compose_project.py`, or `from_images.py` for a native project. Each `record_…` step returns a new release.
"""
