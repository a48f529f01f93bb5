"""A node whose files are in one directory. Child processes import this, so it does without pytest."""

from pathlib import Path

from manor.data.backup.node import Node

ROOT = Path(__file__).parents[3]
FILES = ("config_file", "status_file", "schedule_file", "directory", "stored", "uploads", "wal_copies")


def node_at(directory, name="a"):
    return Node(name=name, master=directory / "master.yaml", **{file: directory / file for file in FILES})
