"""Run `nft`, and notice when another program deletes rules."""

from __future__ import annotations

import errno
import socket
import subprocess
from typing import Final

from manor.config.program_errors import first_errors
from manor.host.kernel import netlink
from manor.host.kernel.netlink_messages import receive_messages

NFT_WITHIN_S: Final = 30.0

_NFNLGRP_NFTABLES: Final = 7  # linux/netfilter/nfnetlink.h
# linux/netfilter/nf_tables.h: NFT_MSG_DELTABLE, _DELCHAIN, _DELRULE, and _NEWCHAIN, which a new policy sends too
_DELETIONS: Final = (0x0A02, 0x0A05, 0x0A08, 0x0A03)


def run(commands: str, *, with_elements: bool = False) -> str:
    """Run the commands as one transaction and return their output. Raises OSError."""
    command = ["nft", "-f", "-"] if with_elements else ["nft", "--terse", "-f", "-"]
    try:
        done = subprocess.run(command, input=commands, text=True, capture_output=True, timeout=NFT_WITHIN_S)
    except FileNotFoundError:
        raise OSError(errno.ENOENT, "nft not found; install the package `nftables`") from None
    except subprocess.TimeoutExpired:
        raise OSError(errno.ETIMEDOUT, "nft timed out") from None
    if done.returncode != 0:
        raise OSError(errno.EINVAL, f"nft: {first_errors(done.stderr) or 'failed'}")
    return done.stdout


def subscribe() -> socket.socket:
    """Return a non-blocking socket that becomes readable when the ruleset changes."""
    events = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, netlink.NETFILTER)
    events.bind((0, 1 << _NFNLGRP_NFTABLES - 1))
    return events


def saw_deletion(events: socket.socket) -> bool:
    """Drain the socket of `subscribe`; return whether rules may have been deleted, or a chain changed."""
    deleted = False
    while True:
        try:
            deleted |= any(kind in _DELETIONS for kind, _ in receive_messages(events))
        except BlockingIOError:
            return deleted
        except OSError:  # events were lost
            return True
