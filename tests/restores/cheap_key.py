"""Make a test repository's key cheap to derive. restic spends half a second on that in each run, by design."""

import base64
import hashlib
import json
import os

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

_CHEAPEST = {"N": 2, "r": 1, "p": 1}


def cheapen_key(repository, password):
    """Encrypt the master key again, as restic's design document describes, with the same password."""
    (old,) = (repository / "keys").iterdir()
    document = json.loads(old.read_bytes())
    sealed = base64.b64decode(document["data"])
    master_key = _crypt(_derive(password, document), sealed[:16], sealed[16:-16])
    json.loads(master_key)  # fails with a wrong password

    document |= _CHEAPEST
    key, nonce = _derive(password, document), os.urandom(16)
    encrypted = _crypt(key, nonce, master_key)
    mask = Cipher(algorithms.AES(key[32:48]), modes.ECB()).encryptor().update(nonce)
    sealed = nonce + encrypted + Poly1305.generate_tag(key[48:] + mask, encrypted)
    content = json.dumps(document | {"data": base64.b64encode(sealed).decode()}).encode()
    (repository / "new-key").write_bytes(content)
    (repository / "new-key").chmod(0o444)
    (repository / "new-key").rename(old.with_name(hashlib.sha256(content).hexdigest()))
    old.unlink()


def _derive(password, document):
    salt, costs = base64.b64decode(document["salt"]), {name.lower(): document[name] for name in _CHEAPEST}
    return hashlib.scrypt(password.encode(), salt=salt, maxmem=1 << 30, dklen=64, **costs)


def _crypt(key, nonce, data):
    return Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(data)
