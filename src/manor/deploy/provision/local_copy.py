"""Keep ~/.config/manor/clusters/NAME/ in step with the cluster record."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.credentials import is_admin_token, personal_token_name
from manor.deploy.provision.key_files import generate_identity, identities_file, parse_identities
from manor.deploy.provision.keyring import live_keys, with_file
from manor.deploy.provision.record import (
    Record,
    cluster_key_file,
    live_tokens,
    parse_tokens,
    tokens_file,
    with_tokens,
)
from manor.deploy.provision.ssh_nodes import this_user
from manor.deploy.provision.survey import Survey
from manor.host.kernel.files import write_whole
from manor.http.trust.tokens import TokenEntry, make_token
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY


def save_members(cluster: Cluster, survey: Survey) -> None:
    update_members(cluster, survey)
    cluster.save()


def update_members(cluster: Cluster, survey: Survey) -> None:
    record = survey.require_record()
    cluster.file.hosts = survey.hosts()
    cluster.file.default_sandbox = record.settings.default_sandbox
    cluster.file.wireguard_network = record.settings.wireguard_network
    if any(state.record is not None for state in survey.reached.values()):
        cluster.file.id = record.id


def save_credentials(cluster: Cluster, record: Record, sandboxes: Mapping[str, str]) -> None:
    """Copy keys and token hashes."""
    _write(cluster.directory / "tokens.yaml", tokens_file(record))
    save_keys(cluster, record, sandboxes)


def save_keys(cluster: Cluster, record: Record, sandboxes: Mapping[str, str]) -> None:
    """Save the cluster key and the sandboxes' keys.

    keys/NAME.key gets a sandbox's current key, and keys/NAME.old all earlier ones.
    """
    _write(cluster.directory / "cluster.key", cluster_key_file(record))
    for sandbox, path in sandboxes.items():
        if identities := live_keys(record.secret_keys.get(path, {})):
            file = _key_file(cluster, sandbox, path)
            earlier = [key for key in dict.fromkeys([*identities, *_saved_identities(file)]) if key != identities[0]]
            if earlier:
                _write(file.with_suffix(".old"), identities_file(earlier))
            _write(file, identities_file(identities[:1]))


def sandboxes_of(survey: Survey) -> dict[str, str]:
    return {sandbox: path for state in survey.configured.values() for sandbox, path in state.sandboxes.items()}


def with_secret_keys(cluster: Cluster, record: Record, sandboxes: Mapping[str, str]) -> Record:
    """Give a sandbox without a key in the cluster the saved one, which secrets in git may need, or a new one."""
    secret_keys = dict(record.secret_keys)
    for sandbox, path in sandboxes.items():
        if path not in secret_keys:
            secret_keys[path] = with_file(
                {}, _saved_identities(_key_file(cluster, sandbox, path)) or [generate_identity()]
            )
    return replace(record, secret_keys=secret_keys)


def saved_tokens(cluster: Cluster) -> tuple[TokenEntry, ...]:
    """Return the entries of the saved tokens.yaml that were added by hand, or by an older release."""
    file = cluster.directory / "tokens.yaml"
    content = file.read_bytes() if file.exists() else b""
    return parse_tokens(re.sub(rb'(?m)^- \{"name": .*', b"", content), str(file))


def unsaved_tokens(cluster: Cluster, record: Record) -> list[str]:
    """Name the valid tokens that the saved tokens.yaml lacks: a colleague created them, or their lines were deleted."""
    file = cluster.directory / "tokens.yaml"
    if not file.exists():
        return []
    content = file.read_bytes()
    return sorted(entry.name for entry in live_tokens(record) if entry.hash.encode() not in content)


def with_personal_token(cluster: Cluster, record: Record, name: str | None = None) -> tuple[Record, str | None]:
    """Add and save an admin token for this computer, unless it has a valid one. Returns the new token's name."""
    file = cluster.directory / "token"
    token = file.read_text().strip() if file.exists() else ""
    if is_admin_token(record, token) and name in (None, token.partition(".")[0]):
        return record, None
    name = name or personal_token_name(*this_user())
    token, entry = make_token(name, "admin")
    save_token(cluster, token)
    return with_tokens(record, parse_tokens(entry.encode(), "the new token")), name


def save_token(cluster: Cluster, token: str) -> None:
    _write(cluster.directory / "token", f"{token}\n")


def _key_file(cluster: Cluster, sandbox: str, path: str) -> Path:
    return cluster.directory / "keys" / f"{'default-sandbox' if path == DEFAULT_SANDBOX_KEY else sandbox}.key"


def _saved_identities(file: Path) -> tuple[str, ...]:
    return parse_identities("\n".join(path.read_text() for path in (file, file.with_suffix(".old")) if path.exists()))


def _write(file: Path, text: str) -> None:
    if not file.exists() or file.read_text() != text:
        for directory in (file.parent.parent, file.parent) if file.parent.name == "keys" else (file.parent,):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(file, text.encode(), mode=0o600, durable=True)
