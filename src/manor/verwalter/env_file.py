"""A node's file with what `manor env` stores for all projects: a header, and JSON sealed with the cluster key."""

from __future__ import annotations

from typing import Final

import msgspec

from manor.http.trust.keys import PurposeKeys
from manor.model.stored_env import ClusterEnv

FILE_NAME: Final = "env.sealed"
KEY_PURPOSE: Final = "env"
_HEADER: Final = b"manor-env 1\n"


def seal_env(keys: PurposeKeys, env: ClusterEnv) -> bytes:
    return _HEADER + keys.seal(_HEADER, msgspec.json.encode(env))


def open_env(keys: PurposeKeys, content: bytes) -> ClusterEnv:
    """Raises BadSeal, MsgspecError."""
    return msgspec.json.decode(keys.open(_HEADER, content.removeprefix(_HEADER)), type=ClusterEnv)
