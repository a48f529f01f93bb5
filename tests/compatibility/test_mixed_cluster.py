"""The last release's own code reads what this one writes at each moment of an update and its rollback."""

import subprocess
import sys

import msgspec

from manor.deploy.packaging.sources import SHARE
from tests.system.releases import FOURTH, require
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input
from tests.verwalter.scheduler.test_one_writer import release, start
from tests.verwalter.scheduler.test_pauses import ORIGIN

NEW_FIELDS = "pause is_on_trial moved_ports expected_ports predecessors open_ports named_ports holds_connections"
OLD_NODE = """
import json, pathlib, sys
import msgspec
from manor.lithos.formats.services import Service, read_service_map
from manor.verwalter.scheduler import engines, reports, services

assert "pause" not in Service.__struct_fields__
run = engines.load(engines.BUILT_IN)
path = pathlib.Path("services.json")
for document in map(json.loads, sys.stdin):
    path.write_text(json.dumps(document["parents"][0]["network"]))
    before = read_service_map(path).services["site/app"]
    msgspec.convert(document["nodes"]["n1"]["report"]["instances"], dict[str, reports.Instance])
    schedule = run(document, False).schedule
    role = schedule["roles"]["site"]
    assert "error" not in role["info"] and "bad_versions" not in role, role
    service = services.service_map(schedule, document)["services"]["site/app"]
    assert service["ports"]["8000/tcp"] == before.ports["8000/tcp"]
    print(role.get("update", {}).get("direction", role["version"]))
"""


def release_on(port):
    found = release("app", f"app{port}", {"networks": ["default"], "publish": [f"80:{port}"]})
    found["daemons"]["app"]["named_ports"] = [f"{port}/tcp"]
    return found | {"origin": ORIGIN, "pause_max_wait": 60}


def test_an_older_lithos_and_an_older_leader_accept_the_new_fields(tmp_path):
    require(FOURTH)
    archive = subprocess.check_output(["git", "-C", SHARE, "archive", f"{FOURTH}:src"])
    subprocess.run(["tar", "-x"], input=archive, cwd=tmp_path, check=True)
    play, _ = start(release_on(8000))
    documents = []

    def report(document):
        for instance in document["nodes"]["n1"]["report"]["instances"].values():
            if instance["image"] == "app9000":
                instance.update(state="starting", restarts=1, exit_status=1, crashed_after_ms=5, failed_starts=1)
            else:
                instance.update(open_ports={"reachable": [8000]}, start_ms=5)
        documents.append(msgspec.json.encode(document).decode())

    edit_input(play, report)
    play.runtime["site"]["v2"] = release_on(9000)
    answer_to(play, role="site", action="start_update", version="v2")
    after(play, 3)
    written = "\n".join(documents)
    assert [field for field in NEW_FIELDS.split() if f'"{field}"' not in written] == []
    stages = subprocess.check_output([sys.executable, "-c", OLD_NODE], input=written, text=True, cwd=tmp_path)
    assert list(dict.fromkeys(stages.split())) == ["forward", "backward", "v1"]
