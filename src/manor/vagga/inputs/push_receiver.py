"""A registry on loopback that takes one `docker push`, because Docker's classic store can only save a whole image.

The engine remembers under which digest it has pushed a layer to a repository, and asks for that digest before it sends
the layer again (distribution/push_v2.go in moby). So the repository, with its port, stays the same for one build's
layout. Only what that push needs of the OCI distribution specification is implemented, and nothing can be downloaded.

Any local user can connect. Blobs are therefore stored under the digests of their content, and the caller takes only
those that the image's id leads to.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import re
import secrets
import socket
import socketserver
import threading
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final, cast

import msgspec

from manor.host.kernel.files import write_whole
from manor.host.kernel.holes import CHUNK_BYTES, write_sparse
from manor.vagga.image_store.kept_layout import KeptLayout
from manor.vagga.image_store.store import refuse_link

_PORTS: Final = range(20_000, 32_768)  # below those that Linux gives to connections
_LINE_BYTES_MAX: Final = 8192
_HEADERS_MAX: Final = 100
_SILENT_S: Final = 60.0
_STOP_WITHIN_S: Final = 0.005
_TLS_HANDSHAKE: Final = b"\x16"  # the engine tries HTTPS first

_Response = tuple[int, dict[str, object]]


class _Blob(msgspec.Struct, array_like=True):
    """What the engine has sent: the digest of its uncompressed content, and the size as it was sent."""

    name: str
    size: int


class PushReceiver(socketserver.ThreadingTCPServer):
    """Stores the uncompressed blobs that `layout` lacks in `directory`, while its `serving` block lasts.

    Attributes:
        tag: the name under which the engine has to push.
        is_reached: whether a request has named that tag, which only the engine knows.
    """

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, layout: KeptLayout, directory: Path) -> None:
        identity = hashlib.sha256(bytes(layout.directory)).digest()
        super().__init__(("127.0.0.1", _PORTS[int.from_bytes(identity) % len(_PORTS)]), _Handler, False)
        try:
            self.server_bind()
        except OSError:  # another port costs only a few small layers
            self.server_address = ("127.0.0.1", 0)
            self.server_bind()
        self.server_activate()
        self._version = secrets.token_hex(8)
        self.tag = f"127.0.0.1:{self.server_address[1]}/manor-build:{self._version}"
        self.is_reached = False
        self._directory = directory
        self._record = layout.directory.with_name("pushed.json")
        self._blobs: dict[str, _Blob] = {}
        refuse_link(self._record)
        with contextlib.suppress(OSError, msgspec.MsgspecError):  # only a cache
            recorded = msgspec.json.decode(self._record.read_bytes(), type=dict[str, _Blob])
            self._blobs = {digest: blob for digest, blob in recorded.items() if blob.name in layout.known}

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        threading.Thread(target=self.serve_forever, args=(_STOP_WITHIN_S,)).start()
        try:
            yield
        finally:
            self.shutdown()
            self.server_close()

    def remember(self) -> None:
        """Store the digests of the blobs, for the next push."""
        write_whole(self._record, msgspec.json.encode(self._blobs))

    def respond(self, method: str, target: str, body: Iterator[bytes]) -> _Response:
        """Return the status and headers for a request."""
        path, _, query = target.replace("%3A", ":").partition("?")
        resource = path.removeprefix("/v2/manor-build/")
        if path == "/v2/":
            return 200, {"Docker-Distribution-Api-Version": "registry/2.0"}
        if resource == f"manifests/{self._version}":
            self.is_reached = True
            digest = hashlib.sha256(b"".join(body)).hexdigest()
            return (201, {"Docker-Content-Digest": f"sha256:{digest}"}) if method == "PUT" else (404, {})
        if method == "HEAD" and (blob := self._blobs.get(digest := resource.removeprefix("blobs/"))):
            return 200, {"Content-Length": blob.size, "Docker-Content-Digest": digest}
        if (method, resource) == ("POST", "blobs/uploads/"):
            return 202, {"Location": f"{path}{secrets.token_hex(16)}"}
        if method not in ("PATCH", "PUT") or not re.fullmatch("blobs/uploads/[0-9a-f]{32}", resource):
            return 404, {}
        upload = self._directory / f"upload-{resource[-32:]}"
        with open(upload, "ab") as file:
            file.writelines(body)
            size = file.tell()
        if method == "PATCH":
            return 202, {"Location": path, "Range": f"0-{size - 1}"}
        digest = query.rpartition("digest=")[2]
        self._blobs[digest] = _Blob(_store_uncompressed(upload), size)
        return 201, {"Location": f"/v2/manor-build/blobs/{digest}", "Docker-Content-Digest": digest}


def _store_uncompressed(upload: Path) -> str:
    """Replace a file by its uncompressed content, named after its digest. Returns that name."""
    digest = hashlib.sha256()
    with open(upload, "rb") as received, open(plain := upload.with_suffix(".plain"), "wb") as file:
        is_gzipped = received.peek(2).startswith(b"\x1f\x8b")
        content = cast("IO[bytes]", gzip.GzipFile(fileobj=received)) if is_gzipped else received
        write_sparse(content, file, digest.update)
    upload.unlink()
    return plain.replace(upload.with_name(digest.hexdigest())).name


class _Handler(socketserver.StreamRequestHandler):
    """Serves one HTTP request. Importing `http.server` would take longer than a push."""

    timeout = _SILENT_S
    server: PushReceiver

    def handle(self) -> None:
        # The push fails or retries, and the caller can still save the image.
        with contextlib.suppress(OSError, ValueError, EOFError, zlib.error):
            if self.connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE:
                self.connection.recv(CHUNK_BYTES)
                status, headers = 400, dict[str, object]()
            else:
                method, target, _ = self._read_line().split()
                status, headers = self.server.respond(method, target, self._read_body(self._read_headers()))
            fields = "".join(f"{name}: {value}\r\n" for name, value in ({"Content-Length": 0} | headers).items())
            self.wfile.write(f"HTTP/1.1 {status} -\r\nConnection: close\r\n{fields}\r\n".encode())

    def _read_line(self) -> str:
        return self.rfile.readline(_LINE_BYTES_MAX).decode().strip()

    def _read_headers(self) -> dict[str, str]:
        headers = {}
        for _, line in zip(range(_HEADERS_MAX), iter(self._read_line, ""), strict=False):
            name, _, value = line.lower().partition(":")
            headers[name] = value.strip()
        return headers

    def _read_body(self, headers: dict[str, str]) -> Iterator[bytes]:
        yield from self._read(int(headers.get("content-length", 0)))
        while headers.get("transfer-encoding") == "chunked":
            size = int(self._read_line(), 16)
            yield from self._read(size)
            self._read_line()
            if size == 0:
                return

    def _read(self, size: int) -> Iterator[bytes]:
        while size > 0:
            if not (block := self.rfile.read(min(size, CHUNK_BYTES))):
                raise EOFError
            size -= len(block)
            yield block
