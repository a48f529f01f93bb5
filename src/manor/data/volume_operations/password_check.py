"""Refuse a deployment or rollback whose passwords the project's running databases do not accept."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from manor.config.errors import ManorError, visible
from manor.config.findings import Finding, Severity
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.plan.login_changes import find_login_changes
from manor.deploy.deployment.plan.requests import Change
from manor.deploy.deployment.services import choose_instances
from manor.deploy.deployment.session import Session
from manor.model.responses import NodeInfo


def check_logins(session: Session, changes: Sequence[Change], options: ChangeOptions) -> Iterator[Finding]:
    """Yield a hazard for each database that may refuse its new logins, and an error if one certainly does."""
    for change in changes:
        if not change.wanted.release:
            continue
        for service, variables in find_login_changes(change.state, change.wanted.release):
            if service not in options.allow_empty and (finding := _try_logins(session, change, service, variables)):
                yield finding


def _try_logins(session: Session, change: Change, service: str, variables: Mapping[str, str]) -> Finding | None:
    from manor.data.backup.model import LoginTrial
    from manor.data.backup.protocol import TryLogins
    from manor.data.volume_operations.access import VolumeAccess
    from manor.data.volume_operations.backup_nodes import BackupNodes

    assert session.cluster is not None
    state = change.state
    if state.version is None or not state.instances.get(service):
        return _doubt(change, service, "is not running, so manor cannot try the new ones")
    access = VolumeAccess(session.cluster, session.connection.agent, session.note)
    try:
        nodes = session.connection.get("/v1/nodes?brief=1", dict[str, NodeInfo])
        node, instances = choose_instances(access.schedule(), state.name, service, nodes, None)
        trial = LoginTrial(sandbox=state.sandbox, instances=instances, variables=variables)
        refused = BackupNodes(access).call(node, TryLogins(trial=trial)).refused
    except ManorError as error:
        return _doubt(change, service, f"manor cannot try the new ones ({error})")
    if not refused.wanted:
        return None
    # Only a working login proves that the password is the cause, and that the change would break something.
    if len(refused.wanted) <= len(refused.present):
        return _doubt(change, service, f"accepts neither the present nor the new one of `{refused.wanted[0]}`")
    logins = [login for login in refused.wanted if login not in refused.present] or refused.wanted
    return Finding(Severity.ERROR, visible(_describe_refusal(change, service, logins, is_postgres=refused.is_postgres)))


def _doubt(change: Change, service: str, cause: str) -> Finding:
    message = (
        f"{change.state.name}: the login variables of `{service}` change, but its database keeps its"
        f" passwords, and {cause}; unless you set them there, its clients are locked out"
    )
    return Finding(Severity.HAZARD, visible(message))


def _describe_refusal(change: Change, service: str, logins: Sequence[str], *, is_postgres: bool) -> str:
    version = change.wanted.rollback_to
    outcome = "nothing was rolled back" if version else "nothing was deployed"
    names = " and ".join(f"`{login}`" for login in logins)
    statement = "ALTER ROLE ... PASSWORD" if is_postgres else "ALTER USER ... IDENTIFIED BY"
    alternative = "deploy that code with the present login variables" if version else "keep the present login variables"
    return (
        f"{outcome}, because the database of `{service}` refuses the password that {version or 'this release'} has for"
        f" {names}; first set it with `{statement}` in `manor exec {change.state.name}/{service}`, or {alternative}"
    )
