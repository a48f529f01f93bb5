"""Make a project quiet before it gets another project's data, and take the actions that end this.

A project is quiet from the moment that the restore stops its services. Until the commit, that follows from the
operation alone, so a restore that fails leaves nothing behind.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from manor.model.actions import AllowOutbound, StartQuietly
from manor.model.quiet_copy import QuietCopy, allowing_command
from manor.model.responses import QuietInfo
from manor.model.role_state import ClusterState
from manor.model.rules.quiet_copies import find_stopped, is_on_host, new_copy
from manor.model.rules.role import RoleRound
from manor.model.schedule import found_at
from manor.model.volumes.operation import Operation, Phase
from manor.verwalter.scheduler.roles.operator_actions import ActionRefused


@dataclass(frozen=True, slots=True)
class QuietCopies:
    """One round. It changes `cluster`."""

    cluster: ClusterState
    roles: Collection[RoleRound]

    def in_force(self) -> dict[str, QuietCopy]:
        """Return the quiet copies by sandbox, also those whose restore has stopped the services but may yet fail."""
        copies = {name: copy for name, copy in self.cluster.quiet_copies.items() if not copy.is_outbound_allowed}
        for sandbox, operation in self._restores():
            if Phase.STOPPING <= operation.phase < Phase.FAILED:
                copies[sandbox] = self._new_copy(sandbox, operation)
        return copies

    def mark_role(self, role: RoleRound) -> None:
        """Tell a role whether it is quiet, and what stays stopped. Call it again when its declaration has changed."""
        copy = self.in_force().get(role.sandbox or "")
        role.quiet = None if copy is None else QuietInfo(source=copy.source, stopped=find_stopped(role, copy))

    def record_commits(self) -> None:
        """Record the restores that are committed or undone, and forget the copies that have no volume left."""
        cluster = self.cluster
        for sandbox, operation in self._restores():
            known = cluster.quiet_copies.get(sandbox)
            if operation.phase < Phase.SWAPPING or (known is not None and known.generation >= operation.generation):
                continue
            # An operation is remembered for a day, in which its volumes may be deleted and created again.
            pins = filter(None, map(cluster.volumes.get, operation.volumes))
            if any(pin.created_ts <= operation.generation for pin in pins):
                cluster.quiet_copies[sandbox] = self._new_copy(sandbox, operation)
        for operation in cluster.volume_operations.values():
            known = cluster.quiet_copies.get(operation.project)
            is_undone = operation.ends_copy and set(operation.swapped) == set(operation.volumes)
            if is_undone and known is not None and known.generation < operation.generation:
                cluster.quiet_copies[operation.project] = replace(known, is_outbound_allowed=True)
        if cluster.quiet_copies:
            with_volumes = {key.partition("/")[0] for key in cluster.volumes}
            cluster.quiet_copies = {name: copy for name, copy in cluster.quiet_copies.items() if name in with_volumes}

    def delay_swaps(self, previous_schedule: Mapping[str, Any]) -> None:
        """Count a volume's services as stopped only once its node isolates the project, and the workers have exited.

        That node then drops the packets of the nodes that have not followed yet, so a silent one delays nothing.
        """
        for sandbox, operation in self._restores():
            if operation.phase != Phase.STOPPING:
                continue
            unconfirmed = found_at(previous_schedule, "network", "quiet", sandbox)
            is_working = self._has_workers(sandbox, operation)
            for key in operation.volumes:
                pin = self.cluster.volumes.get(key)
                if pin is None or pin.lock is None:
                    continue
                if is_working or not isinstance(unconfirmed, list | tuple) or pin.host in unconfirmed:
                    self.cluster.volumes[key] = replace(pin, lock=replace(pin.lock, stopped=False))

    def apply(self, action: AllowOutbound | StartQuietly) -> str:
        """Take an action, which may arrive twice. The project need not be deployed. Raises ActionRefused."""
        role = next((role for role in self.roles if role.name == action.role), None)
        sandbox = (role and role.sandbox) or action.role
        for target, operation in self._restores():
            if target == sandbox and operation.phase < Phase.FAILED:
                raise ActionRefused(operation.busy_message)
        copy = self.in_force().get(sandbox)
        if copy is None:
            return "it is not a quiet copy"
        if isinstance(action, AllowOutbound):
            self.cluster.quiet_copies[sandbox] = replace(copy, is_outbound_allowed=True)
            return "outbound connections, workers and scheduled jobs are allowed"
        for name in action.daemons:
            if role is None or name not in (*role.declaration.daemons, *role.declaration.commands):
                raise ActionRefused(f"unknown service `{name}`; see `manor ps`")
            if is_on_host(role, name):
                cause = f"`{name}` is on the node's network, which cannot be isolated"
                raise ActionRefused(f"{cause}; it starts with `{allowing_command(role.name)}`")
        self.cluster.quiet_copies[sandbox] = replace(copy, started=sorted({*copy.started, *action.daemons}))
        return f"{', '.join(action.daemons)} may run in the quiet copy"

    def _restores(self) -> Iterator[tuple[str, Operation]]:
        """Yield the restores of another project's data, each with the sandbox that gets it."""
        for operation in self.cluster.volume_operations.values():
            if operation.copy_of:
                yield operation.volumes[0].partition("/")[0], operation

    def _new_copy(self, sandbox: str, operation: Operation) -> QuietCopy:
        states = (role.state for role in self.roles if role.sandbox in (operation.copy_of, sandbox))
        return new_copy(operation.copy_of, states, operation.generation)

    def _has_workers(self, sandbox: str, operation: Operation) -> bool:
        """Return whether a daemon that is to stay stopped is still scheduled or reported."""
        copy = self._new_copy(sandbox, operation)
        return any(
            role.placed(daemon, slot) or role.lingering(daemon, slot)
            for role in self.roles
            if role.sandbox == sandbox
            for daemon in find_stopped(role, copy)
            for slot in role.state.slots
        )
