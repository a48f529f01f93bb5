"""MongoDB. manor copies its files, and has no dump of its own."""

from __future__ import annotations

from functools import partial
from typing import Final

from manor.host.databases.capabilities import Dump, Engine, Files
from manor.host.databases.files import open_files
from manor.host.shell import shell_script

MONGODB: Final = Engine(
    name="MongoDB",
    markers=("WiredTiger",),
    control_file="WiredTiger",
    scratch="_tmp/spilldb",
    open_file=r"WiredTiger\.lock",
    programs=("mongod",),
    options=("--dbpath",),
    default="/data/db",
    files=Files(logs=("journal",), find_parts=partial(open_files, pattern=r"\.wt\Z|/WiredTigerLog\.\d+\Z")),
    dump=Dump(
        programs=("mongodump",),
        error=r"(\S+\t)?\d+ document\(s\) restored successfully\. [1-9].*",  # mongorestore, after the time
    ),
    check=shell_script("mongodb_check"),
)
