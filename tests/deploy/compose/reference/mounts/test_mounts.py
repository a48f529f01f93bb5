"""After every event, manor keeps in every kind of mount what Docker keeps, or it has refused beforehand."""

import fnmatch
import re
from collections import Counter

import pytest

from tests.cli.demo.snapshot import installed_machines
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.reference.mounts.cases import CASES, sample
from tests.deploy.compose.reference.mounts.events import EVENTS, Run
from tests.deploy.compose.reference.mounts.recording import read_recording
from tests.deploy.compose.reference.mounts.refusals import User

# Its sample has the writable form of a directory, a file and `.:/app`.
SEED = 59
# The cells that may be refused, as `MOUNT/SOURCE/EVENT`. Without this list, refusing everything would pass.
MAY_BE_REFUSED = (
    "source/*/start",
    "host*/*/start",
    "directory/ignored/start",
    "file-ro/missing/start",
    "directory/missing/edit",
    "directory/empty/edit",
    "directory/ignored/edit",
    "source/ignored/edit",
    "directory/*/edit-written",
    "file/*/edit-written",
    "source/*/edit-written",
)
# Each part of the table has a node to itself, because two cores cannot update all 180 instances at once.
PARTS = (("missing",), ("empty", "image"), ("committed", "filled"), ("ignored", "source-ro"), ("private",), ("source",))


def part_of(case):
    return case.project.rpartition("-")[0]


def matches(text, patterns):
    return any(fnmatch.fnmatch(text, pattern) for pattern in patterns)


def comparable(cell, case, event):
    """Return a cell without its writable layer if the event edits the source from which its image is built."""
    is_edited = case.kind == "source" and event.startswith("edit")
    return re.sub(r" ?layer=\w+", "", cell) if is_edited else cell


def judge(case, event, kept, expected, user):
    """Return a cell's verdict, and the evidence unless it is as in Docker."""
    refusal = user.refusals.get((case, event), "")
    if refusal and not matches(f"{case.mount}/{case.source}/{event}", MAY_BE_REFUSED):
        return "failing", f"refused without need: {refusal}"
    if case in user.given_up:
        return "refused, with no line to paste", refusal
    if comparable(kept, case, event) != comparable(expected, case, event):
        return "failing", f"\n  manor:  {kept}\n  Docker: {expected}"
    return "refused, and as in Docker after the remedy" if refusal else "as in Docker", refusal


def compare_with_docker(directory, cases):
    recorded, verdicts, failures = read_recording(), Counter(), []
    with installed_machines(1) as cluster:
        deployer = Deployer(cluster, directory, None)
        deployer.manor(directory, "setup", *cluster.names)
        user = User(deployer)
        run = Run(user, directory, cases)
        for event, cells in run.observe():
            for case in cases:
                verdict, evidence = judge(case, event, cells.get(case, "not running"), recorded[case.name][event], user)
                verdicts[verdict] += 1
                line = f"{case.name}/{event}: {verdict}: {evidence}"
                if evidence:
                    print(line)
                if verdict == "failing":
                    failures.append(line)
            print(f"{verdicts.total()} cells after {event}: {dict(verdicts)}")
        if failures:
            pytest.fail("\n".join([*run.failures, *failures]), pytrace=False)


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("part", PARTS, ids="+".join)
def test_the_whole_table(tmp_path, part):
    compare_with_docker(tmp_path, [case for case in CASES if part_of(case) in part])


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.timeout(1200)
def test_a_seeded_part_of_the_table(tmp_path):
    compare_with_docker(tmp_path, sample(SEED))


def test_docker_is_recorded_for_every_cell():
    recorded = {name: tuple(history) for name, history in read_recording().items()}
    assert recorded == {case.name: EVENTS for case in CASES}
    assert sorted({part_of(case) for case in CASES}) == sorted(name for part in PARTS for name in part)
