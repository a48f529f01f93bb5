"""These tests take minutes and download whole systems, so they are collected only with MANOR_TARGETS set."""

import os

collect_ignore_glob = [] if os.environ.get("MANOR_TARGETS") else ["test_*.py"]
