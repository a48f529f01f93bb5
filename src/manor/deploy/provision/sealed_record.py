"""The record as a node offers it to the others: readable by members only, and provably from one.

It does not depend on the cluster key, because it must reach a node that was down while that key was rotated. Each
node has an X25519 key that never leaves it. The record is encrypted once with a random key; each member gets that key
and the ciphertext's digest in a NaCl box from the sender. A removed member gets only a notice of its removal.
"""

from __future__ import annotations

import hashlib
import secrets

import msgspec
from nacl.exceptions import CryptoError
from nacl.public import Box, PrivateKey, PublicKey
from nacl.secret import SecretBox

from manor.deploy.provision.keyring import fingerprint, live_keys
from manor.deploy.provision.record import Record


class Sealed(msgspec.Struct, frozen=True, kw_only=True):
    sender: str  # public keys, in hex
    boxes: dict[str, bytes]
    body: bytes
    notices: dict[str, bytes] = {}  # for removed members


class RemovalNotice(msgspec.Struct, frozen=True, kw_only=True):
    cluster: str  # the record's id
    name: str
    serial: int  # of the tombstone
    signing_key: str  # the fingerprint of the cluster key in use


def public_node_key(private: bytes) -> str:
    return bytes(PrivateKey(private).public_key).hex()


def seal_record(record: Record, private: bytes) -> bytes:
    key = secrets.token_bytes(SecretBox.KEY_SIZE)
    body = bytes(SecretBox(key).encrypt(msgspec.json.encode(record)))
    message = key + hashlib.sha256(body).digest()
    boxes = {public: bytes(_box(private, public).encrypt(message)) for public in _node_keys(record)}
    signing_key = "".join(map(fingerprint, live_keys(record.cluster_keys)[:1]))
    notices = {}
    for name, member in record.members.items():
        if member.node_key and member.node_key not in boxes:
            notice = RemovalNotice(cluster=record.id, name=name, serial=member.serial, signing_key=signing_key)
            notices[member.node_key] = bytes(_box(private, member.node_key).encrypt(msgspec.json.encode(notice)))
    return msgspec.json.encode(Sealed(sender=public_node_key(private), boxes=boxes, body=body, notices=notices))


def open_record(content: bytes, own: Record, private: bytes) -> Record | None:
    """Return the record if a member of `own` has sealed it for this node."""
    try:
        sealed = msgspec.json.decode(content, type=Sealed)
        if sealed.sender not in _node_keys(own):
            return None
        message = _box(private, sealed.sender).decrypt(sealed.boxes[public_node_key(private)])
        key, digest = message[: SecretBox.KEY_SIZE], message[SecretBox.KEY_SIZE :]
        if digest != hashlib.sha256(sealed.body).digest():
            return None
        record = msgspec.json.decode(SecretBox(key).decrypt(sealed.body), type=Record)
    except (msgspec.MsgspecError, CryptoError, KeyError):
        return None
    return record if record.id == own.id else None


def open_notice(content: bytes, own: Record, private: bytes) -> RemovalNotice | None:
    """Return the notice if a member of `own` has sealed one for this node."""
    try:
        sealed = msgspec.json.decode(content, type=Sealed)
        if sealed.sender not in _node_keys(own):
            return None
        message = _box(private, sealed.sender).decrypt(sealed.notices[public_node_key(private)])
        notice = msgspec.json.decode(message, type=RemovalNotice)
    except (msgspec.MsgspecError, CryptoError, KeyError):
        return None
    return notice if notice.cluster == own.id else None


def _node_keys(record: Record) -> set[str]:
    return {member.node_key for member in record.live_members.values() if member.node_key}


def _box(private: bytes, public: str) -> Box:
    return Box(PrivateKey(private), PublicKey(bytes.fromhex(public)))
