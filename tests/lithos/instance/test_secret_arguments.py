"""Secret arguments reach the program, its probes and backups, and no file that a user can read."""

from manor.lithos.process_config import encrypt_secret
from tests.waiting import wait_until

PASSWORD = "hunter2 'é' $x @{y}\n"


def test_only_the_container_sees_a_secret_argument(machine):
    key = machine.default_sandbox()
    values = {"password": PASSWORD, "check": "busybox grep -q hunter2 /tmp/got"}
    web = {
        "executable": "/bin/sh",
        "arguments": ["-c", 'printf %s "$0" > /tmp/got; exec /bin/busybox sleep 1000', "<secret:password>"],
        "secret-arguments": {name: encrypt_secret(key, "shop", f"{text}\n".encode()) for name, text in values.items()},
        "readiness": {"exec": ["/bin/sh", "-c", "<secret:check>"], "timeout": 60},
        "environ": {"PATH": "/bin"},
        "writable-root": True,
        "user-id": 0,
    }
    machine.image("shop/first", {"web": web})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml"}})
    machine.start()
    machine.wait_states(web_0="ready")

    inside = ("lithos_cmd", "--master", machine.config, "--in", "shop/web.0", "sh", "-c")
    assert machine.run(*inside, "busybox cat /tmp/got").stdout == PASSWORD
    backup = machine.run(*inside, 'printf "%s|%s" "$0" "$1"', "<secret:password>", "<secret:other>")
    assert backup.stdout == f"{PASSWORD}|<secret:other>"
    assert "hunter2" not in machine.run(*inside, "busybox env").stdout

    wait_until(lambda: "<secret:password>" in machine.output(), machine.describe)
    files = (path for top in (machine.log_dir, machine.run_dir) for path in top.rglob("*") if path.is_file())
    holders = [(path.name, path.stat().st_mode & 0o777) for path in files if b"hunter2" in path.read_bytes()]
    assert holders == [("secret-arguments", 0o600)]
