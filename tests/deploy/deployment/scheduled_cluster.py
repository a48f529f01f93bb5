"""Run commands against the real scheduler, with roles from a roles.yaml and simulated nodes."""

import re

import msgspec

from manor import cli
from manor.cli.runner import Context
from manor.deploy.client import wait
from manor.deploy.client.snapshot import ClusterView
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule
from tests.deploy.client.clock import VirtualClock
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, simulate


class ScheduledCluster:
    """The API client of every command. Its versions are those of `simulated_cluster`."""

    def __init__(self, roles, monkeypatch, capsys):
        self.play = simulate(roles)
        self._capsys = capsys
        edit_input(self.play, self._keep_reports)
        after(self.play, 2)
        self.clock = VirtualClock()
        monkeypatch.setattr(wait, "clock", self.clock)
        monkeypatch.setattr(Context, "agent", self)

    def _keep_reports(self, document):
        self._reports = {host: node["report"] for host, node in document["nodes"].items()}

    def get(self, path, into=object):
        nodes = {host: {"report": report} for host, report in self._reports.items()}
        view = ClusterView(Schedule(self.play.schedule), msgspec.convert(nodes, dict[str, NodeInfo]))
        responses = {
            "/v1/schedule": {"data": view.schedule.document},
            "/v1/nodes": view.nodes,
            "/v1/roles": view.projects,
        }
        responses["/v1/status"] = {"leader": {"hostname": "n1"}}
        return msgspec.convert(msgspec.to_builtins(responses[path.partition("?")[0]]), into)

    def send_action(self, action):
        response = answer_to(self.play, **action)
        after(self.play, 1)
        return response

    def manor(self, words, status=0):
        """Run a command, and return its output."""
        result = cli.main(words.split())
        output = "".join(self._capsys.readouterr())
        assert result == status, output
        return output

    def follow(self, message):
        """Run the last command that a message names."""
        return self.manor(re.findall("`manor (.+?)`", message)[-1])
