"""A mail server and a real Alertmanager on loopback."""

import contextlib
import email
import email.policy
import json
import socketserver
import subprocess
import threading
import urllib.request

from tests.ports import free_port
from tests.waiting import wait_until


class _Smtp(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"220 test\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                data = b""
                while (line := self.rfile.readline()) not in (b".\r\n", b""):
                    data += line
                mail = email.message_from_bytes(data, policy=email.policy.default)
                self.server.mails.append(f"{mail['Subject']}\n{mail.get_body(('plain',)).get_content()}")
            self.wfile.write(b"250 ok\r\n")


@contextlib.contextmanager
def mail_server():
    """Yield an Apprise URL and the list of mails received, as text."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _Smtp) as server:
        server.mails, server.daemon_threads = [], True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            query = "smtp=127.0.0.1&from=cantal@example.org&to=ops@example.org&format=text"
            yield f"mailto://127.0.0.1:{server.server_address[1]}?{query}", server.mails
        finally:
            server.shutdown()


@contextlib.contextmanager
def alertmanager(directory):
    """Yield its URL and a function that returns the nodes with an active NodeDown alert."""
    address = f"127.0.0.1:{free_port()}"
    (directory / "alertmanager.yml").write_text("route: {receiver: none}\nreceivers: [{name: none}]\n")
    command = [
        "prometheus-alertmanager", f"--config.file={directory}/alertmanager.yml", f"--storage.path={directory}/am",
        f"--web.listen-address={address}", "--cluster.listen-address=",
    ]  # fmt: skip

    def down():
        with urllib.request.urlopen(
            f"http://{address}/api/v2/alerts?filter=alertname=NodeDown", timeout=60
        ) as response:
            return {alert["labels"]["instance"] for alert in json.load(response)}

    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: down() == set(), tolerate=OSError)
            yield f"http://{address}", down
        finally:
            process.kill()
