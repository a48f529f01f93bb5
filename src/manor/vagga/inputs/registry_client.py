"""Requests of the OCI distribution specification that skopeo cannot make. Callers turn to skopeo if one fails.

They use skopeo's mirrors and logins: a `HEAD` that shows a tag has not moved, a lookup that starts no program, and the
pull of an image that skopeo refuses for its form, such as a Docker manifest with zstd layers. Nothing is pulled for
which the user's policy requires a signature.
"""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import os
import re
import shutil
import ssl
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from manor.vagga.errors import PreparationError
from manor.vagga.image_store.oci_layout import INDEX, MANIFEST
from manor.vagga.image_store.platforms import Platform, best_match
from manor.vagga.inputs.docker_engine import write_manifest
from manor.vagga.inputs.image_digests import DIGEST_FILE
from manor.vagga.inputs.registry_config import Source, certificate_files, find_sources, is_accepted_unsigned
from manor.vagga.inputs.registry_logins import DOCKER_HUB, find_login
from manor.vagga.warm_start.runner import proxy_variables

WITHOUT_A_BYTE_S: Final = 15.0
DOCUMENT_BYTES_MAX: Final = 4 << 20
_DOCKER_MANIFEST: Final = "application/vnd.docker.distribution.manifest.v2+json"
_ACCEPT: Final = f"{MANIFEST}, {INDEX}, {_DOCKER_MANIFEST}, application/vnd.docker.distribution.manifest.list.v2+json"
_DOCKER_LAYER: Final = re.compile(r"application/vnd\.docker\.image\.rootfs\.(foreign\.)?diff\.tar(\.gzip)?")
_FAILURES: Final = (OSError, ValueError, http.client.HTTPException)


class Descriptor(msgspec.Struct, rename="camel"):
    digest: str
    media_type: str = ""
    platform: Platform = Platform()


class _Manifest(msgspec.Struct, rename="camel"):
    """An image has `config`, and an index of several platforms has `manifests`."""

    media_type: str = ""
    config: Descriptor | None = None
    layers: list[Descriptor] | None = None
    manifests: list[Descriptor] = []


class RemoteImage(NamedTuple):
    """One platform's image in a registry.

    Attributes:
        listed_in: the digest of its index, or else its own.
        is_unusual: whether skopeo may refuse it although Docker pulls it.
    """

    digest: str
    listed_in: str
    config: Descriptor
    layers: list[Descriptor]
    is_unusual: bool


class _Token(msgspec.Struct):
    token: str = ""
    access_token: str = ""


def select_image(fetch_manifest: Callable[[str | None], bytes], architecture: str) -> RemoteImage:
    """Follow a reference to an architecture's image. `fetch_manifest` takes a digest, or None for the reference's own.

    Raises PreparationError.
    """
    listed_in, manifest = _decode(fetch_manifest(None))
    digest, is_unusual = listed_in, False
    position = best_match([entry.platform for entry in manifest.manifests], architecture)
    if position is not None:
        entry = manifest.manifests[position]
        digest, manifest = _decode(fetch_manifest(entry.digest))
        is_unusual = entry.platform != Platform("linux", *architecture.split("/"))  # skopeo compares the spellings
    if manifest.config is None:
        raise PreparationError(f"it has no image for linux/{architecture}")
    layers = manifest.layers or []
    if manifest.media_type == _DOCKER_MANIFEST:  # BuildKit also writes zstd layers into those
        is_unusual |= not all(_DOCKER_LAYER.fullmatch(layer.media_type) for layer in layers)
    return RemoteImage(digest, listed_in, manifest.config, layers, is_unusual)


def current_digest(reference: str) -> str | None:
    """Ask for the digest behind a tag with HEAD, which Docker Hub does not count as a pull. None if that fails."""
    for source in find_sources(reference):
        with contextlib.suppress(*_FAILURES), _Session(source).open("HEAD", f"manifests/{source.version}") as response:
            return response.headers.get("Docker-Content-Digest")
    return None


def find_image(reference: str, architecture: str) -> RemoteImage:
    """Look up a reference in its mirrors, and then in its registry. Raises PreparationError."""
    problem = "registries.conf blocks it, or cannot be read"
    for source in find_sources(reference):
        try:
            return select_image(_Session(source).fetch_manifest, architecture)
        except _FAILURES as error:
            problem = f"{source.registry}: {getattr(error, 'reason', error)}"
    raise PreparationError(problem)


def pull_unusual_image(reference: str, architecture: str, to: Path) -> bool:
    """Fetch an image that skopeo has refused for its form into a new directory. Returns False for any other."""
    for source in find_sources(reference) if is_accepted_unsigned(reference) else ():
        try:
            session = _Session(source)
            image = select_image(session.fetch_manifest, architecture)
        except (*_FAILURES, PreparationError):
            continue
        if not image.is_unusual:
            return False
        to.mkdir()
        try:
            config, *layers = (session.fetch_blob(blob.digest, to) for blob in (image.config, *image.layers))
        except _FAILURES as error:
            raise PreparationError(f"cannot fetch a layer from {source.registry}: {error}") from None
        write_manifest(to, config, layers)
        (to / DIGEST_FILE).write_text(image.digest)
        return True
    return False


class _Session:
    """Requests for one repository, with the user's login. Methods raise one of `_FAILURES`."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._schemes = ["https", "http"] if source.is_insecure else ["https"]
        self._authorization: str | None = None
        tls = ssl.create_default_context()
        for file in certificate_files(source.registry):
            tls.load_verify_locations(file)
        if source.is_insecure:
            tls.check_hostname = False
            tls.verify_mode = ssl.CERT_NONE
        variables = proxy_variables(os.environ)
        proxies = {scheme: proxy for scheme in ("http", "https") if (proxy := variables.get(f"{scheme}_proxy"))}
        handlers = (urllib.request.ProxyHandler(proxies), urllib.request.HTTPSHandler(context=tls))
        self._opener = urllib.request.build_opener(*handlers)

    def fetch_manifest(self, digest: str | None) -> bytes:
        version = digest or self._source.version
        with self.open("GET", f"manifests/{version}") as response:
            content = response.read(DOCUMENT_BYTES_MAX)
        if ":" in version and _digest_of(content) != version:
            raise ValueError("a manifest does not match its digest")
        return content

    def fetch_blob(self, digest: str, directory: Path) -> Path:
        if not re.fullmatch("sha256:[0-9a-f]{64}", digest):
            raise ValueError(f"{digest[:80]!r} is not a SHA-256 digest")
        path = directory / digest.removeprefix("sha256:")
        if not path.exists():  # an image may repeat a layer
            with self.open("GET", f"blobs/{digest}") as response, open(path, "x+b") as file:
                shutil.copyfileobj(response, file)
                file.seek(0)
                if hashlib.file_digest(file, "sha256").hexdigest() != path.name:
                    raise ValueError(f"the content of {digest} does not match that digest")
        return path

    def open(self, method: str, path: str) -> http.client.HTTPResponse:
        registry = self._source.registry
        host = "registry-1.docker.io" if registry == DOCKER_HUB else registry
        url = f"{self._schemes[0]}://{host}/v2/{self._source.repository}/{path}"
        try:
            return self._request(method, url, self._authorization)
        except urllib.error.HTTPError as error:
            error.close()
            if error.code != 401:  # also once a token has expired
                raise
            self._authorization = self._authorize(error.headers.get("WWW-Authenticate", ""))
            return self._request(method, url, self._authorization)
        except _FAILURES:
            if len(self._schemes) == 1:
                raise
        del self._schemes[0]
        return self.open(method, path)

    def _authorize(self, challenge: str) -> str | None:
        """Return the Authorization header that a challenge asks for."""
        login = find_login(self._source.registry)
        basic = f"Basic {login.auth}" if login and login.auth else None
        if not challenge.lower().startswith("bearer "):
            return basic
        fields = dict(re.findall(r'(\w+)="([^"]*)"', challenge))
        realm = fields.get("realm", "")
        if not realm.startswith(("https://", "http://") if self._source.is_insecure else "https://"):
            raise ValueError("the registry's token service does not use HTTPS")
        query = {"service": fields.get("service", ""), "scope": f"repository:{self._source.repository}:pull"}
        url = f"{realm}{'&' if '?' in realm else '?'}{urllib.parse.urlencode(query)}"
        with self._request("GET", url, basic, accept="application/json") as response:
            granted = msgspec.json.decode(response.read(DOCUMENT_BYTES_MAX), type=_Token)
        return f"Bearer {granted.token or granted.access_token}"

    def _request(
        self, method: str, url: str, authorization: str | None, accept: str = _ACCEPT
    ) -> http.client.HTTPResponse:
        request = urllib.request.Request(url, headers={"Accept": accept, "User-Agent": "vagga"}, method=method)
        if authorization:  # blobs are often redirected to other hosts
            request.add_unredirected_header("Authorization", authorization)
        response: http.client.HTTPResponse = self._opener.open(request, timeout=WITHOUT_A_BYTE_S)
        return response


def _decode(content: bytes) -> tuple[str, _Manifest]:
    try:
        return _digest_of(content), msgspec.json.decode(content, type=_Manifest)
    except msgspec.MsgspecError as error:
        raise PreparationError(f"the registry's response is not a manifest ({error})") from None


def _digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
