"""A registry on loopback that requires a login, and a credential helper that knows it."""

import contextlib
import json
import os
import socket
import subprocess

from tests.ports import free_port
from tests.waiting import NODE_ERRORS, wait_until

USER, PASSWORD = "me", "open sesame"
PASSWORD_HASH = "$2b$04$lFRwNyxrWte13Q2oBZ0kw.AeBKn2CuCbens4CJyv5CeACcuAWWORS"
REGISTRIES = """\
[[registry]]
location = "{address}"
insecure = true
[[registry]]
location = "docker.io"
blocked = true
"""


@contextlib.contextmanager
def private_registry(project):
    """Serve the project's image `base`, and put `docker-credential-test` on its PATH. Yields the registry's address."""
    home, port = project.home, free_port()
    address = f"127.0.0.1:{port}"
    config = {
        "version": 0.1,
        "storage": {"inmemory": {}},
        "http": {"addr": address},
        "auth": {"htpasswd": {"realm": "test", "path": str(home / "htpasswd")}},
    }
    login = json.dumps({"ServerURL": address, "Username": USER, "Secret": PASSWORD})
    files = {
        "htpasswd": f"{USER}:{PASSWORD_HASH}\n",
        "registry.json": json.dumps(config),
        ".config/containers/registries.conf": REGISTRIES.format(address=address),
        "bin/docker-credential-test": f"#!/bin/sh\ntest $1 = get && grep -qF {address} && echo '{login}'\n",
    }
    for name, text in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    (home / "bin/docker-credential-test").chmod(0o755)
    project.environ["PATH"] = f"{home}/bin{os.pathsep}{project.environment()['PATH']}"
    with subprocess.Popen(["docker-registry", "serve", home / "registry.json"], stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(
                lambda: socket.create_connection(("127.0.0.1", port)), "the registry", within_s=60, tolerate=NODE_ERRORS
            ).close()
            push = ["skopeo", "copy", "--quiet", "--dest-tls-verify=false", f"--dest-creds={USER}:{PASSWORD}"]
            subprocess.run([*push, "oci:base", f"docker://{address}/base"], cwd=project.root, check=True)
            yield address
        finally:
            process.kill()
