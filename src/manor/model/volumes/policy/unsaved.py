"""Give up what has stopped a volume's services, if a node spares one of them because it has not saved its data."""

from __future__ import annotations

from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy.facts import NodeFacts
from manor.model.volumes.replication import Stage
from manor.model.volumes.unsaved import describe_spared


def must_save(pin: VolumePin, host: str) -> bool:
    """Return whether a node's containers on this volume stop so that its data can be copied or handed over."""
    if pin.host != host:
        return pin.is_movable
    if pin.lock is not None:
        return not pin.lock.replaces_data
    stopped = (Stage.SWITCHING_IN, Stage.GROWING, Stage.SWITCHING_OUT)
    return pin.replication is not None and pin.replication.stage in stopped


def why_unsaved(key: str, node: NodeFacts | None) -> str:
    """Describe the server that a node spares on a volume, or return nothing."""
    if node is None or node.state == "dead":
        return ""
    sandbox, _, name = key.partition("/")
    for instance, report in (node.instances or {}).items():
        if name in (report.unsaved or ()) and instance.startswith(f"{sandbox}/"):
            return describe_spared(instance, node.host)
    return ""
