"""The text of key files, and which of them the sandboxes name."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Final

import yaml
from pyrage import IdentityError, x25519

from manor.http.trust.keys import ClusterKeys

_IDENTITY: Final = re.compile(
    r"(?ms)^[ \t]*(AGE-SECRET-KEY-\w+|-----BEGIN OPENSSH PRIVATE KEY-----.*?-----END OPENSSH PRIVATE KEY-----)"
)
_HEX_KEY_LENGTH: Final = 64


def parse_cluster_keys(text: str, file: str) -> tuple[str, ...]:
    """Return the keys of a cluster.key in hex, however they are written. Raises KeyFileError."""
    ClusterKeys.parse(text, file)
    words = filter(None, (line.partition("#")[0].strip() for line in text.splitlines()))
    return tuple(word.lower() if len(word) == _HEX_KEY_LENGTH else base64.b64decode(word).hex() for word in words)


def parse_identities(text: str) -> tuple[str, ...]:
    """Return the age and OpenSSH private keys in a sandbox's key file."""
    found = _IDENTITY.findall(text.replace("\r\n", "\n"))
    return tuple(dict.fromkeys(key for key in found if key.startswith("-") or public_key_of(key)))


def identities_file(identities: Iterable[str]) -> str:
    return "".join(
        f"# public key: {public}\n{identity}\n" if (public := public_key_of(identity)) else f"{identity}\n"
        for identity in identities
    )


def generate_identity() -> str:
    return str(x25519.Identity.generate())


def public_key_of(identity: str) -> str | None:
    """Return the recipient of an age key, or None for anything else."""
    try:
        return str(x25519.Identity.from_str(identity).to_public())
    except IdentityError:
        return None


def sandbox_key_paths(files: Mapping[str, bytes]) -> dict[str, str]:
    """Map each sandbox to the key file that it names. `files` is by path below /etc."""
    paths = {}
    for path, content in files.items():
        if re.fullmatch(r"lithos/(sandboxes/.+|default-sandbox)\.yaml", path):
            options = parse_options(content)
            key = options.get("secrets-private-key") or options.get("secrets_private_key")
            if isinstance(key, str) and key.startswith("/"):
                paths[PurePosixPath(path).stem] = key
    return paths


def parse_options(content: bytes) -> Mapping[str, object]:
    """Return the options of a YAML file. An invalid file has none; the tool that owns it reports the mistake."""
    try:
        options = yaml.load(content, yaml.BaseLoader)
    except yaml.YAMLError:
        return {}
    return options if isinstance(options, dict) else {}
