"""Generate private keys and parse certificates. Imported by short-lived processes only, to save memory."""

from __future__ import annotations

import ssl
import tempfile
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

from manor.config.errors import ManorError
from manor.verwalter.certificates.state import Certificate


class InvalidCertificate(ManorError):
    """A certificate or key that the ingress could not use."""


def generate_key() -> str:
    return _key_text(ec.generate_private_key(ec.SECP256R1()))


def self_signed_placeholder() -> str:
    """Return a key and a certificate that names no domain, so that no client trusts it."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=manor placeholder")
    lifetime = datetime(2020, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *lifetime)
    return _key_text(key) + builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def parse_certificate(chain: str, key: str) -> Certificate:
    """Check a PEM chain and its key, and encode both afresh. Raises InvalidCertificate."""
    try:
        certificates = x509.load_pem_x509_certificates(chain.encode())
    except ValueError:
        raise InvalidCertificate("no certificate found; expected PEM, with `BEGIN CERTIFICATE`") from None
    try:
        private = serialization.load_pem_private_key(key.encode(), password=None)
    except TypeError:
        raise InvalidCertificate("the key has a passphrase; remove it with `openssl pkey`") from None
    except (ValueError, UnsupportedAlgorithm):
        raise InvalidCertificate("no private key found; expected PEM, with `BEGIN PRIVATE KEY`") from None
    leaf = next((certificate for certificate in certificates if certificate.public_key() == private.public_key()), None)
    if leaf is None:
        raise InvalidCertificate("the key does not belong to the certificate")
    alternatives = (
        extension.value for extension in leaf.extensions if isinstance(extension.value, x509.SubjectAlternativeName)
    )
    names = tuple(
        name.lower() for alternative in alternatives for name in alternative.get_values_for_type(x509.DNSName)
    )
    if not names:
        raise InvalidCertificate("the certificate has no DNS name in subjectAltName, so browsers would reject it")
    certificates.sort(key=lambda certificate: certificate is not leaf)
    found = Certificate(
        names=names,
        key=_key_text(private),
        chain="".join(certificate.public_bytes(serialization.Encoding.PEM).decode() for certificate in certificates),
        not_before=int(leaf.not_valid_before_utc.timestamp() * 1000),
        not_after=int(leaf.not_valid_after_utc.timestamp() * 1000),
    )
    _check_with_openssl(found)
    return found


def _check_with_openssl(certificate: Certificate) -> None:
    """Raise InvalidCertificate if OpenSSL cannot load the certificate.

    One weak key or signature would make nginx refuse its whole configuration.
    """
    with tempfile.TemporaryFile("w") as file:
        file.write(certificate.key + certificate.chain)
        file.flush()
        try:
            ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        except ssl.SSLError as error:
            raise InvalidCertificate(f"OpenSSL refuses the certificate: {error.reason}") from None


def _key_text(key: PrivateKeyTypes) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()
