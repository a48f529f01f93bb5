"""Build inputs: project files and their digests, downloads and archives."""
