"""The shared libraries of the host's programs, in images that are made from those."""

import posixpath


def place_of_library(path):
    """Return a library's path in an image. That has no ld.so.cache, by which the host may find one in /opt."""
    return f"usr/lib/{posixpath.basename(path)}" if path.startswith(("/opt/", "/usr/local/")) else path.lstrip("/")
