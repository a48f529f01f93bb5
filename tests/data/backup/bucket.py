"""A stand-in for an S3 bucket on loopback, which counts requests and can refuse some."""

import contextlib
import http.server
import threading
from collections import Counter
from urllib.parse import parse_qsl, urlsplit

from manor.host.backup_settings import Repository


class Bucket(http.server.ThreadingHTTPServer):
    """`refusals` has the status, code and message for a method. `written` counts the bytes of all versions."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects, self.refusals, self.requests, self.written = {}, {}, Counter(), 0
        keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
        location = f"s3:http://127.0.0.1:{self.server_port}/bucket"
        self.repository = Repository(location=location, key="key", environment=keys)

    def locks(self):
        return [name for name in list(self.objects) if name.startswith("locks/")]


@contextlib.contextmanager
def serving_bucket():
    with Bucket() as bucket:
        threading.Thread(target=bucket.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()


class _Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def respond(self):
        bucket, url = self.server, urlsplit(self.path)
        name, query = url.path[1:].partition("/")[2], dict(parse_qsl(url.query, keep_blank_values=True))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_listing = self.command == "GET" and not name and "location" not in query
        bucket.requests["LIST" if is_listing else self.command] += 1
        if self.command in bucket.refusals:
            self.refuse(*bucket.refusals[self.command])
        elif is_listing:
            found = [item for item in list(bucket.objects.items()) if item[0].startswith(query.get("prefix", ""))]
            rows = "".join(f"<Contents><Key>{key}</Key><Size>{len(data)}</Size></Contents>" for key, data in found)
            self.send(200, f"<ListBucketResult>{rows}</ListBucketResult>".encode())
        elif not name:
            self.send(200, b"<LocationConstraint/>")
        elif self.command == "PUT":
            bucket.objects[name] = data = _join_signed_chunks(body)
            bucket.written += len(data)
            self.send(200)
        elif self.command == "DELETE":
            bucket.objects.pop(name, None)
            self.send(204)
        elif (data := bucket.objects.get(name)) is None:
            self.refuse(404, "NoSuchKey", "The specified key does not exist.")
        elif "Range" in self.headers:
            first, last = self.headers["Range"].removeprefix("bytes=").split("-")
            self.send(206, data[int(first) : int(last or len(data)) + 1])
        else:
            self.send(200, data)

    do_GET = do_HEAD = do_PUT = do_DELETE = respond

    def refuse(self, status, code, message):
        self.send(status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode())

    def send(self, status, body=b""):
        with contextlib.suppress(ConnectionError):  # restic was killed
            self.send_response(status)
            for header in ("Content-Length", len(body)), ("ETag", '"0"'), ("Last-Modified", self.date_time_string()):
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)


def _join_signed_chunks(body):
    chunks, at = [], 0
    while (end := body.find(b"\r\n", at)) >= 0 and (size := int(body[at:end].split(b";")[0], 16)):
        chunks.append(body[end + 2 : end + 2 + size])
        at = end + size + 4
    return b"".join(chunks)
