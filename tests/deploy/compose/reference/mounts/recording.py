"""Docker's side of the table. Cases that have kept the same after every event share an entry of `docker.json`."""

import json
from collections import defaultdict
from pathlib import Path

RECORDING = Path(__file__).with_name("docker.json")


def write_recording(versions, observations):
    """Store what `Run.observe` yields."""
    histories, groups = defaultdict(dict), defaultdict(list)
    for event, cells in observations:
        for case, cell in cells.items():
            histories[case.name][event] = cell
    for name, history in histories.items():
        groups[tuple(history.items())].append(name)
    kept = {" ".join(names): dict(history) for history, names in groups.items()}
    RECORDING.write_text(json.dumps(versions | {"kept": kept}, indent=1) + "\n")


def read_recording():
    """Return the cells by the case's name and the event."""
    kept = json.loads(RECORDING.read_text())["kept"]
    return {name: history for names, history in kept.items() for name in names.split()}
