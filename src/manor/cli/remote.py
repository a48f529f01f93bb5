"""The SSH access of `manor.deploy.provision`, as the commands use it."""

from manor.deploy.provision.remote import (
    COMMAND_TIMEOUT_S,
    CONNECTIONS_AT_ONCE,
    ERROR_CHARACTERS_MAX,
    SSH_FAILED,
    THIS_MACHINE,
    Remote,
    RemoteFailed,
    as_root,
    connect_all,
)

__all__ = [
    "COMMAND_TIMEOUT_S",
    "CONNECTIONS_AT_ONCE",
    "ERROR_CHARACTERS_MAX",
    "SSH_FAILED",
    "THIS_MACHINE",
    "Remote",
    "RemoteFailed",
    "as_root",
    "connect_all",
]
