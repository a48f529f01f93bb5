"""Tell a forgotten machine of its removal, although the WireGuard mesh no longer accepts its key.

WireGuard's port may be the only one that is open between the machines, so a handshake is the message. Members list
each removed member's node key as a peer without allowed addresses, which can neither send nor receive a packet.
A node whose handshake with its node key succeeds has therefore been removed. The preshared key is derived from the
tombstone's serial, so an outdated tombstone does not match a machine that has joined again.
"""

from __future__ import annotations

import base64
import hashlib
import random
import subprocess
from typing import Final

from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.record import Record
from manor.deploy.provision.sealed_record import RemovalNotice
from manor.host.shell import shell_script

_PEERS_MAX: Final = 10
_HANDSHAKE_WITHIN_S: Final = 7  # WireGuard repeats a lost one after 5 s


def announce_removals(record: Record) -> None:
    """Make the mesh interface, if it is up, accept the handshakes of exactly the record's removed members."""
    if record.settings.wireguard_network is None or not _run("wg show manor0 public-key || true"):
        return
    allowed = dict(line.split(maxsplit=1) for line in _run("wg show manor0 allowed-ips").splitlines())
    announced = {key for key, addresses in allowed.items() if addresses == "(none)"}
    in_mesh = allowed.keys() - announced
    wanted = {
        key: _preshared_key(record, name, member.serial)
        for name, member in record.members.items()
        if member.removed and (key := _encode(bytes.fromhex(member.node_key))) and key not in in_mesh
    }
    if wanted or announced:
        config = "".join(f"[Peer]\nPublicKey = {key}\nPresharedKey = {shared}\n" for key, shared in wanted.items())
        _run(shell_script("removal_announce"), *announced.difference(wanted), config=config)


def probe_removal(record: Record, name: str, node_key: bytes) -> RemovalNotice | None:
    """Return a notice if another member of the mesh announces the removal of this node."""
    peers = [member.wireguard for other, member in record.live_members.items() if other != name and member.wireguard]
    if not peers or name not in record.live_members:
        return None
    serial = record.members[name].serial + 1
    config = f"[Interface]\nPrivateKey = {_encode(node_key)}\n" + "".join(
        f"[Peer]\nPublicKey = {peer.public_key}\nPresharedKey = {_preshared_key(record, name, serial)}\n"
        f"Endpoint = {peer.endpoint}\nPersistentKeepalive = 1\n"
        for peer in random.sample(peers, min(len(peers), _PEERS_MAX))
    )
    if not _run(shell_script("removal_handshake"), str(_HANDSHAKE_WITHIN_S), config=config):
        return None
    return RemovalNotice(cluster=record.id, name=name, serial=serial, signing_key="")  # no key lets it hear the leader


def _preshared_key(record: Record, name: str, serial: int) -> str:
    return _encode(hashlib.sha256(f"manor removal {record.id} {name} {serial}".encode()).digest())


def _encode(key: bytes) -> str:
    return base64.b64encode(key).decode()


def _run(script: str, *arguments: str, config: str = "") -> str:
    done = subprocess.run(["sh", "-ec", script, "sh", *arguments], input=config, capture_output=True, text=True)
    if done.returncode != 0:
        raise SetupFailed(f"cannot exchange removal notices over WireGuard: {' '.join(done.stderr.split())}")
    return done.stdout
