"""A real ACME server on loopback: pebble, with a DNS server that resolves every name to 127.0.0.1."""

import contextlib
import json
import os
import socket
import subprocess
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from manor.http.client import Client
from manor.verwalter.certificates.pem import generate_key
from tests.ports import free_port
from tests.waiting import wait_until


def self_signed(*names, days=90):
    """Return a certificate for these names and 127.0.0.1, and its key, as PEM."""
    text, now = generate_key(), datetime.now(UTC)
    key, subject = serialization.load_pem_private_key(text.encode(), None), x509.Name.from_rfc4514_string("CN=test")
    alternatives = x509.SubjectAlternativeName([*map(x509.DNSName, names), x509.IPAddress(ip_address("127.0.0.1"))])
    builder = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=90))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(alternatives, critical=False)
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode(), text


class Pebble(contextlib.ExitStack):
    """Validates HTTP-01 challenges on `http_port`. `config` overrides its settings."""

    def __init__(self, directory, **config):
        super().__init__()
        self.port, self.http_port, self.dns_port, self.dns_api_port, self._api_port = (free_port() for _ in range(5))
        self.url, self.ca, self.log = (
            f"https://127.0.0.1:{self.port}/dir",
            directory / "ca.pem",
            directory / "pebble.txt",
        )
        self.ca.write_text("".join(self_signed("localhost")))
        self._config = directory / "pebble.json"
        usual = {"listenAddress": f"127.0.0.1:{self.port}", "httpPort": self.http_port}
        usual["managementListenAddress"] = f"127.0.0.1:{self._api_port}"
        files = {"certificate": str(self.ca), "privateKey": str(self.ca)}
        self._config.write_text(json.dumps({"pebble": usual | files | config}))
        usage = subprocess.run(["pebble-challtestsrv", "-help"], capture_output=True, text=True).stderr.split()
        dns_option = "-dns01" if "-dns01" in usage else "-dnsserver"  # its name in Pebble 2.10
        listen = [f"{dns_option}=127.0.0.1:{self.dns_port}", f"-management=127.0.0.1:{self.dns_api_port}"]
        off = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
        self._run(["pebble-challtestsrv", *listen, *off], self.dns_api_port)
        self.start()

    def start(self):
        """It keeps nothing on disk, so it starts without accounts and orders."""
        command = ["pebble", "-config", self._config, "-dnsserver", f"127.0.0.1:{self.dns_port}"]
        self.process = self._run(command, self.port)

    def root(self):
        """Return the root of the certificates that it issues."""
        _wait_for(self._api_port)
        return Client(f"https://127.0.0.1:{self._api_port}", ca=self.ca).ask("GET", "/roots/0").body.decode()

    def issued(self):
        return self.log.read_text().count("Issued certificate")

    def _run(self, command, port):
        options = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "20", "PEBBLE_AUTHZREUSE": "0"}
        with self.log.open("ab") as log:
            process = self.enter_context(subprocess.Popen(command, env=os.environ | options, stdout=log, stderr=log))
        self.callback(process.kill)

        _wait_for(port)
        return process


def _wait_for(port):
    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(listens, f"port {port}")
