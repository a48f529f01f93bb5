"""`manor node start-services`: start what a node holds back after a boot. It needs SSH, but no verwalter."""

from __future__ import annotations

from typing import Final

from manor.cli.confirmation import confirm
from manor.client import changes
from manor.client.wait import Waiting, announce_if_slow
from manor.config.errors import ManorError, visible
from manor.features import Feature
from manor.lithos.commands.boot_override import Overridden, has_started
from manor.provision.calls import Call
from manor.provision.remote import Remote

_OVERRIDE: Final[Call[None, Overridden]] = Call(
    name="override-boot-hold", response=Overridden, needs=Feature.BOOT_HOLD, older=lambda _: ()
)


def start_services(remote: Remote, node: str, *, confirmed: bool) -> None:
    """Override the node's wait for a schedule. Raises ManorError unless each instance runs or awaits a dependency."""
    if not confirmed:
        effect = (
            f"{node} will start what it ran before its boot, even a service that was stopped meanwhile. "
            "If a volume is in use on another node by now, what is written to it here will be lost."
        )
        confirm(effect, refusal=None)
    with (
        changes.attempt(node, f"{node} no longer waits for a schedule"),
        announce_if_slow(Waiting("services to start", [node])),
    ):
        instances = _OVERRIDE(remote, None).instances
    if not instances:
        print(f"nothing on {node} waits for a schedule")
    failures = []
    for instance in instances:
        if has_started(instance):
            print(f"{instance.name} has started")
        elif instance.waits_for is not None and not instance.awaits_schedule:
            print(f"{instance.name} starts after {instance.waits_for}")
        else:
            failures.append(f"{instance.name} ({visible(instance.error or instance.state)})")
    if failures:
        raise ManorError(f"not running on {node}: {', '.join(failures)}; fix that, and lithos starts it")
