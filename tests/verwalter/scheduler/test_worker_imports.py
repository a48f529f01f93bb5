"""The scheduler's process holds the cron library only once a run has needed it."""

import socket
import subprocess
import sys

import msgspec

from manor.verwalter.scheduler import worker
from manor.verwalter.scheduler.engines import Sources

SCHEDULER = b"""
import sys

def scheduler(input):
    was_loaded = "croniter" in sys.modules
    if input["has_jobs"]:
        import croniter
    return {"was_loaded": was_loaded}
"""
UNPRIVILEGED_WORKER = f"import os, {worker.__name__} as worker; os.geteuid = lambda: 1; worker.main()"


def exchange(channel, message):
    channel.sendall(worker.pack(message))
    size = int.from_bytes(channel.recv(worker.LENGTH_BYTES, socket.MSG_WAITALL))
    return msgspec.json.decode(channel.recv(size, socket.MSG_WAITALL))


def test_only_the_first_run_with_a_cron_schedule_imports_the_library():
    ours, theirs = socket.socketpair()
    sources = Sources(directory="scheduler", files={"main.py": SCHEDULER})
    command = [sys.executable, "-c", UNPRIVILEGED_WORKER, str(theirs.fileno())]
    with subprocess.Popen(command, pass_fds=[theirs.fileno()]), ours:
        theirs.close()
        exchange(ours, worker.Load(sources=sources, timeout_s=60, memory_bytes=1 << 28, result_bytes_max=1 << 20))
        responses = [
            exchange(ours, worker.RunRequest(document=worker.as_json({"has_jobs": has_jobs})))
            for has_jobs in (False, True, True)
        ]
    assert [response["result"]["schedule"]["was_loaded"] for response in responses] == [False, False, True]
