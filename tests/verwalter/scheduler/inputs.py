"""Typed scheduler inputs from the partial documents that tests write."""

from manor.model.round_input import InputNode, RoundInput, salvage


def input_of(document):
    return salvage({"nodes": {}, "partition": {"majority": True}, **document}, RoundInput)


def members_of(nodes):
    return {host: salvage({"state": "alive", **node}, InputNode) for host, node in nodes.items()}
