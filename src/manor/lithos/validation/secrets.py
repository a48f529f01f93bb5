"""Read a sandbox's age or SSH keys and decrypt secrets. No message contains a secret or key material."""

from __future__ import annotations

import base64
import os
import stat
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from manor.host.lithos_files.bound_secrets import bind_secret
from manor.host.lithos_files.container import ContainerConfig, Secret, SecretFile, Secrets
from manor.host.lithos_files.field_types import OptionPath
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos.validation.resolve import has_secrets
from manor.lithos.validation.results import ConfigIssue, container, sandbox

KEY_FILE_BYTES_MAX: Final = 65_536
AGE_KEY: Final = "AGE-SECRET-KEY-1"
SSH_BEGIN, SSH_END = "-----BEGIN OPENSSH PRIVATE KEY-----", "-----END OPENSSH PRIVATE KEY-----"
SSH_MAGIC: Final = b"openssh-key-v1\0"
ARMOR_BEGIN: Final = "-----BEGIN AGE ENCRYPTED FILE-----"


class BadSecret(ValueError):
    """A key file is unusable, or a secret cannot be decrypted."""


@dataclass(frozen=True, slots=True)
class Keys:
    """Private keys as pyrage identities, and their public keys for error messages."""

    identities: tuple[Any, ...]
    public: tuple[str, ...]
    role: str | None = None  # if set, only secrets bound to this role are accepted


def sandbox_keys(limits: SandboxConfig, role: str) -> Keys:
    """Read the keys of a sandbox that has a key file. Raises BadSecret."""
    assert limits.secrets_private_key is not None
    return replace(read_keys(limits.secrets_private_key), role=role if limits.role_bound_secrets else None)


def read_keys(path: str) -> Keys:
    """Read the private keys of a sandbox. Raises BadSecret."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        raise BadSecret(f"key file {path}: {error.strerror}; make it with age-keygen, no link") from error
    with open(fd, "rb") as file:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or found.st_uid != 0:
            raise BadSecret(f"key file {path} is not a regular file owned by root; chown it")
        if found.st_mode & 0o7177:
            raise BadSecret(f"key file {path} has mode {stat.S_IMODE(found.st_mode):04o}; chmod it to 0600")
        text = file.read(KEY_FILE_BYTES_MAX + 1)
    if len(text) > KEY_FILE_BYTES_MAX:
        raise BadSecret(f"key file {path} is larger than 64 KiB; name a file with keys only")
    return parse_keys(text.decode(errors="replace"), path)


def parse_keys(text: str, path: str) -> Keys:
    """Parse any mix of age keys and OpenSSH private keys of type ed25519. Raises BadSecret with the line's number."""
    from pyrage import IdentityError, ssh, x25519

    identities: list[Any] = []
    public: list[str] = []
    lines = text.splitlines()
    number = 0
    while number < len(lines):
        line, at = lines[number].strip(), f"{path}:{number + 1}"
        number += 1
        if not line or line.startswith("#"):
            continue
        try:
            if line.startswith(AGE_KEY):
                identities.append(x25519.Identity.from_str(line))
                public.append(str(identities[-1].to_public()))
            elif line == SSH_BEGIN and SSH_END in (rest := [later.strip() for later in lines[number:]]):
                end = number + rest.index(SSH_END) + 1
                public.append(_ssh_public_key("".join(rest[: end - number - 1]), at))
                identities.append(ssh.Identity.from_buffer("\n".join([line, *rest[: end - number], ""]).encode()))
                number = end
            else:
                raise BadSecret(f"{at}: neither an age key nor an OpenSSH one; see age-keygen")
        except IdentityError:
            raise BadSecret(f"{at}: this key cannot be used; is it complete?") from None
    if not identities:
        raise BadSecret(f"key file {path} has no key; make one with age-keygen")
    return Keys(tuple(identities), tuple(public))


def _ssh_public_key(body: str, at: str) -> str:
    """Extract the public key, `ssh-ed25519 AAAA...`, from a private one. Source: PROTOCOL.key of OpenSSH."""
    try:
        rest = base64.b64decode(body).removeprefix(SSH_MAGIC)
        fields = []
        for skipped in (0, 0, 0, 4):  # cipher, its derivation, options, then a number of keys and the first of them
            (length,) = struct.unpack_from(">I", rest, skipped)
            fields.append(rest[skipped + 4 : skipped + 4 + length])
            rest = rest[skipped + 4 + length :]
    except (ValueError, struct.error):
        raise BadSecret(f"{at}: this key is damaged; copy it again") from None
    cipher, _, _, blob = fields
    if cipher != b"none":
        raise BadSecret(f"{at}: this key has a passphrase; use one without")
    if b"ssh-ed25519" not in blob[:16]:
        raise BadSecret(f"{at}: this key is not of type ed25519; make one with `ssh-keygen -t ed25519`")
    return f"ssh-ed25519 {base64.b64encode(blob).decode()}"


def decrypt(secret: Secret, keys: Keys) -> bytes:
    """Decrypt the first alternative that matches a key and, if required, the role. Raises BadSecret."""
    import pyrage

    texts = (secret,) if isinstance(secret, str) else secret
    header = b"" if keys.role is None else bind_secret(keys.role, b"")
    problem = f"no key matches; encrypt it for {' or '.join(keys.public)}"
    for text in texts:
        armored = text.strip()
        if not armored.startswith(f"{ARMOR_BEGIN}\n"):
            raise BadSecret("this is not an age file; write it as a block with |")
        try:
            plain = bytes(pyrage.decrypt(armored.encode() + b"\n", keys.identities))
            if plain.startswith(header):
                return plain.removeprefix(header)
            problem = f"it was not encrypted for role `{keys.role}`; encrypt it with `role={keys.role}` as first line"
        except pyrage.DecryptError as error:
            if "No matching keys" not in str(error):
                raise BadSecret("this age file is damaged; write it as a block with |, all of it") from None
    raise BadSecret(problem)


def secret_variables(config: ContainerConfig, keys: Keys) -> dict[str, str]:
    """Decrypt `secret-environ`. Raises BadSecret, with the name of the variable."""
    return decrypt_texts(config.secret_environ, keys)


def decrypt_texts(secrets: Mapping[str, Secret], keys: Keys) -> dict[str, str]:
    """Decrypt variables or arguments. Raises BadSecret, with the name."""
    found = {}
    for name, secret in secrets.items():
        try:
            found[name] = _as_variable(decrypt(secret, keys))
        except BadSecret as error:
            raise BadSecret(f"secret `{name}`: {error}") from None
    return found


def _as_variable(plain: bytes) -> str:
    if b"\0" in plain:
        raise BadSecret("it holds a NUL byte, which no variable can; put it into a !Secrets volume")
    try:
        return plain.removesuffix(b"\n").decode()
    except UnicodeDecodeError:
        raise BadSecret("it is not UTF-8; put it into a !Secrets volume") from None


def secret_findings(config: ContainerConfig, limits: SandboxConfig, role: str = "") -> Iterator[ConfigIssue]:
    """Check that all secrets decrypt. Without permission to read the key file, only warn."""
    if not has_secrets(config) or limits.secrets_private_key is None:
        return
    try:
        keys = sandbox_keys(limits, role)
    except BadSecret as error:
        not_allowed = isinstance(error.__cause__, PermissionError)
        yield sandbox(("secrets_private_key",), str(error), warning=not_allowed)
        return
    for path, secret in _all_secrets(config):
        try:
            plain = decrypt(secret, keys)
            if path[0] != "volumes":
                _as_variable(plain)
        except BadSecret as error:
            yield container(path, f"secret `{path[-1]}`: {error}")


def _all_secrets(config: ContainerConfig) -> Iterator[tuple[OptionPath, Secret]]:
    for name, secret in config.secret_environ.items():
        yield ("secret_environ", name), secret
    for name, secret in config.secret_arguments.items():
        yield ("secret_arguments", name), secret
    for place, volume in config.volumes.items():
        if isinstance(volume, SecretFile):
            yield ("volumes", place), volume.text
        elif isinstance(volume, Secrets):
            for name, secret in volume.files.items():
                yield ("volumes", place, name), secret
