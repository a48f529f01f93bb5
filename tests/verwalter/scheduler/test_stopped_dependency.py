"""An update whose migration needs a stopped service says how to start it."""

from tests.verwalter.scheduler.simulated_cluster import after, answer_to, role, settle, simulate

ROLES = """
schema: 1
roles:
  site:
    template: site/v1
    version: manual
    update: {steps: [{run: migrate}]}
    daemons: {db: {instances: 1}}
    commands: {migrate: {after: [db]}}
"""
CLUSTER = """
nodes: {n: {count: 1}}
runtime:
  site:
    v1: {daemons: {db: {image: db.1, config: /c}}, commands: {migrate: {image: site.1, config: /m}}}
    v2: {daemons: {db: {image: db.1, config: /c}}, commands: {migrate: {image: site.2, config: /m}}}
"""


def test_the_wait_names_the_command_that_ends_it():
    play = simulate(ROLES, CLUSTER)
    settle(play)
    assert answer_to(play, action="scale", role="site", daemon="db", count=0)["ok"]
    settle(play)
    assert answer_to(play, action="start_update", role="site", version="v1")["ok"]
    assert "is stopped (`manor start site/db` starts it)" in role(after(play, 0.5))["update"]["waits_for"]
    answer_to(play, action="scale", role="site", daemon="db", count=1)
    assert role(settle(play))["version"] == "v1"
