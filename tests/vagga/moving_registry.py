"""A registry on the loopback, with one image whose tag can be moved."""

import contextlib
import hashlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.vagga.oci_images import layer, write_layout


class Handler(BaseHTTPRequestHandler):
    default_request_version = "HTTP/1.0"  # containerd tries TLS first, and needs a status line in the refusal

    def do_GET(self):
        if self.path.startswith("/token?"):
            self.respond(b'{"token": "granted"}' if self.headers["Authorization"] == self.server.login else b"{}")
            return
        if self.server.login and self.headers["Authorization"] != "Bearer granted":
            challenge = f'Bearer realm="http://{self.server.address}/token",service="test"'
            self.respond(b"", {"WWW-Authenticate": challenge}, status=401)
            return
        name = self.path.rpartition("/")[2]
        digest = self.server.latest if name == "latest" else name
        self.server.requested.append(name)
        if "/blobs/" in self.path and self.server.failures.pop(name, None):
            self.send_error(503)
            return
        try:
            content = self.server.blob(digest).read_bytes() if name else b"{}"
        except FileNotFoundError:
            self.send_error(404)
            return
        is_manifest = "/manifests/" in self.path
        self.server.pulls += is_manifest and self.command == "GET"
        media_type = json.loads(content)["mediaType"] if is_manifest else "application/octet-stream"
        self.respond(content, {"Content-Type": media_type, "Docker-Content-Digest": digest})

    def respond(self, content, headers=None, status=200):
        self.send_response(status)
        for name, value in {"Content-Length": str(len(content)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


class Registry(ThreadingHTTPServer):
    def __init__(self, layout):
        super().__init__(("127.0.0.1", 0), Handler)
        self.layout = layout
        self.address = f"127.0.0.1:{self.server_port}"
        self.image = f"{self.address}/db:latest"
        self.requested = []
        self.pulls = 0  # as Docker Hub counts them
        self.login = None  # the Authorization header that gets a token, if one is needed
        self.failures = {}  # the blobs whose next request fails

    def blob(self, digest):
        return self.layout / "blobs" / digest.replace(":", "/")

    def add(self, content, media_type):
        """Store bytes or a document, and return the descriptor."""
        content = content if isinstance(content, bytes) else json.dumps(content).encode()
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self.blob(digest).parent.mkdir(parents=True, exist_ok=True)
        self.blob(digest).write_bytes(content)
        return {"mediaType": media_type, "digest": digest, "size": len(content)}

    def push(self, version):
        """Move the tag to an image with this text in /version, and return its digest."""
        write_layout(self.layout, [layer("app", ("version", version.encode(), 0o644, 0))], Cmd=["/app"])
        self.latest = json.loads((self.layout / "index.json").read_text())["manifests"][0]["digest"]
        return self.latest


@contextlib.contextmanager
def moving_registry(home):
    """skopeo accepts it without TLS if `home` is its HOME."""
    with Registry(home / "registry") as registry:
        (config := home / ".config/containers").mkdir(parents=True, exist_ok=True)
        (config / "registries.conf").write_text(f'[[registry]]\nlocation = "{registry.address}"\ninsecure = true\n')
        threading.Thread(target=registry.serve_forever, args=(0.05,)).start()
        try:
            yield registry
        finally:
            registry.shutdown()
