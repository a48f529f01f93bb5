"""A leader of the last release and one of this take turns, round by round, while a release fails."""

import json
import subprocess

import pytest

from manor.verwalter.scheduler.engines import Result
from tests.system.releases import LAST, check_out
from tests.verwalter.scheduler.test_safe_rollbacks import CRASHED, HANGING, MIGRATED, MIGRATING, Shop

pytestmark = [pytest.mark.system, pytest.mark.slow]

SCHEDULER = """
import json, sys
from manor.verwalter.scheduler.engines import Sources, load
run = load(Sources(directory="v1", files={"roles.yaml": b"schema: 1\\nroles: {}"}))
for line in sys.stdin:
    result = run(json.loads(line), False)
    print(json.dumps([result.schedule, result.answers]), flush=True)
"""


@pytest.fixture(scope="module")
def older_leader():
    command = [check_out(LAST) / ".venv/bin/python", "-Ic", SCHEDULER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run(document, _explain):
            print(json.dumps(document), file=process.stdin, flush=True)
            schedule, answers = json.loads(process.stdout.readline())
            return Result(schedule=schedule, log="", answers=answers, reasons={})

        yield run


@pytest.mark.parametrize("term_s", [0, 7])
@pytest.mark.parametrize(
    ("reported", "seen", "outcome"),
    [
        ({}, MIGRATED, ("v2", False)),
        (CRASHED, {}, ("v1", False)),
        (HANGING, {}, ("v1", False)),
        (HANGING, MIGRATED, ("v1", True)),
        (HANGING, MIGRATING, ("v1", True)),
    ],
)
def test_where_both_decide_alike_so_do_they_in_turns(older_leader, term_s, reported, seen, outcome):
    shop = Shop()
    leaders = [shop.play._run, older_leader]

    def run(document, explain):
        turn = document["now"] // (term_s * 1000) if term_s else document["round"]
        return leaders[turn % 2](document, explain)

    shop.play._run = run
    shop.reported["web.v2"] = reported
    shop.deploy_web()
    shop.run_until("web.v2")
    shop.data |= seen
    errors = {round.outcome.data["roles"]["shop"]["info"].get("error") for round in shop.play.rounds(2.5)}
    assert (errors, shop.state.version, shop.state.update is not None) == ({None}, *outcome)
