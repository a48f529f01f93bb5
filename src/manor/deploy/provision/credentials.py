"""Create and revoke tokens, and rotate keys.

A new key is first accepted by all reachable nodes and then made active; only then is the old cluster key retired. Keys
for secrets are never retired.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping

from msgspec.structs import replace

from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.keyring import activate_key, add_key, live_keys, retire_others
from manor.deploy.provision.record import Record, live_tokens, with_member, without_tokens
from manor.deploy.provision.survey import Nodes, Survey, publish
from manor.http.trust.tokens import Tokens


def personal_token_name(user: str, computer: str) -> str:
    """Return USER@COMPUTER in the characters that a token's name may have."""
    parts = (re.sub(r"[^A-Za-z0-9_-]", "-", part).lstrip("_-")[:31] for part in (user, computer.partition(".")[0]))
    return "@".join(part or "unknown" for part in parts)


def is_admin_token(record: Record, token: str) -> bool:
    """Return whether the token is valid, has the admin role, and is not limited to some projects."""
    identity = Tokens(live_tokens(record)).authenticate(token)
    return identity is not None and identity.role == "admin" and "*" in identity.roles_allowed


def revoke_tokens(record: Record, name: str) -> Record:
    """Revoke all tokens of a name. Raises SetupFailed if there is none."""
    tokens = live_tokens(record)
    if not (hashes := [entry.hash for entry in tokens if entry.name == name]):
        known = ", ".join(sorted({entry.name for entry in tokens})) or "none"
        raise SetupFailed(f"no token named `{name}`; known: {known}")
    return without_tokens(record, hashes)


def require_current_release(survey: Survey, remedy: str = "manor setup") -> Record:
    """Return the record, if all reachable members have one. An upgrade may have ended before it was stored."""
    record = survey.require_record()
    if old := [name for name, state in survey.configured.items() if state.record is None]:
        raise SetupFailed(f"{', '.join(old)}: set up by an older release of manor; run `{remedy}` first")
    return record


def is_rotating(record: Record) -> bool:
    return len(live_keys(record.cluster_keys)) > 1


def rotation_steps(record: Record, cluster_key: str, identities: Mapping[str, str]) -> Iterator[tuple[str, Record]]:
    """Yield the records of a rotation. Nodes that are one step apart understand each other.

    The keys are always new, also after an interruption: whoever was interrupted may be the one to lock out.
    """
    if is_rotating(record):
        yield "finishing an earlier rotation", record
    keyring = retire_others(record.cluster_keys, live_keys(record.cluster_keys)[:1])
    record = replace(record, cluster_keys=keyring)
    for title, change in (("adding the new keys", add_key), ("switching to the new keys", activate_key)):
        secret_keys = {path: change(keyring, identities[path]) for path, keyring in record.secret_keys.items()}
        record = replace(record, cluster_keys=change(record.cluster_keys, cluster_key), secret_keys=secret_keys)
        yield title, record
    yield (
        "retiring the old cluster key",
        replace(record, cluster_keys=retire_others(record.cluster_keys, [cluster_key])),
    )


def rotate_keys(
    nodes: Nodes, survey: Survey, cluster_key: str, identities: Mapping[str, str], say: Callable[[str], None]
) -> None:
    """Replace the cluster key and the keys for secrets. Members that are down fetch them when they return.

    Raises:
        SetupFailed: a node would be cut off. The cluster keeps working, and the rotation can be repeated.
    """
    record = require_current_release(survey)
    running = survey.seen_running
    for name, reason in (survey.unreachable | survey.unlisted).items():
        if name in running:
            raise SetupFailed(f"{reason}\n{name} is running and would be cut off; restore SSH access to it first")
        if not record.members[name].node_key:
            raise SetupFailed(f"{reason}\n{name} has an older release and could not fetch the keys; start or remove it")
    for name, state in survey.configured.items():  # a compromised node may have recorded a key of its own for another
        record = with_member(record, name, replace(record.members[name], node_key=state.node_key))
    for title, step in rotation_steps(record, cluster_key, identities):
        say(title)
        failures = [reason for name, reason in publish(nodes, survey, step).items() if name in survey.reached]
        if failures:
            raise SetupFailed("\n".join([*failures, "the cluster keeps working; run `manor key rotate` again"]))
