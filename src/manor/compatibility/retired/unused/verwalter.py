"""Released names of `manor.verwalter` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from manor.model.schedule import Envelope
from manor.verwalter.certificates.pem import _key_text
from manor.verwalter.ingress.access_log import Batch
from manor.verwalter.ingress.locations import http_variables
from manor.verwalter.ingress.metrics import _group_lines, _split_lines
from manor.verwalter.ingress.plan import IngressPlan
from manor.verwalter.render.own_volumes import OwnVolumesWriter


def http_definitions(plan: IngressPlan) -> Iterator[str]:
    return http_variables()


def self_signed_placeholder() -> str:
    """Return a key and a certificate that names no domain, so that no client trusts it."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=manor placeholder")
    lifetime = datetime(2020, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *lifetime)
    return _key_text(key) + builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def want(self: OwnVolumesWriter, envelope: Envelope, *, has_peers: bool = False) -> None:
    self.want_pins(envelope)


def parse_lines(block: bytes) -> tuple[Mapping[bytes, int], Batch, bytes]:
    """Split lines `HEAD<tab>TEXT`. Returns the count of each head, the texts by service, and an unfinished line."""
    heads, texts, rest = _split_lines(block)
    return *_group_lines(heads, texts), rest
