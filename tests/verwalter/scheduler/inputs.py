"""Typed scheduler inputs from the partial documents that tests write."""

import msgspec

from manor.model.reports import NodeReport
from manor.model.round_input import InputNode, RoundInput, salvage


def input_of(document):
    return salvage({"nodes": {}, "partition": {"majority": True}, **document}, RoundInput)


def members_of(nodes):
    """Return the nodes as a leader would list them: it takes a field that a report lacks for a sign of age."""
    members = {}
    for host, node in nodes.items():
        report = msgspec.to_builtins(salvage(node.get("report"), NodeReport | None))
        members[host] = salvage({"state": "alive", **node, "report": report}, InputNode)
    return members
