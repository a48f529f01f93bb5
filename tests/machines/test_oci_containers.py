"""Containers with their own ids and a writable root, whose mounts depend on the kernel version."""

import json

from manor.config.ports import VERWALTER_PORT
from manor.lithos.process_config import DEFAULT_SANDBOX_KEY, DEFAULT_SANDBOX_TEXT
from tests.machines.node import IMAGE

SCRIPT = """
stat -c '%a %u:%g' / /tmp /data /data/seed /etc/private
echo x >> /data/seed; echo x >> /etc/private; chown 5 /bin/busybox
echo volume $(wc -l < /data/seed) root $(wc -l < /etc/private)
cat /sys/fs/cgroup/memory.max
dd if=/dev/zero of=/big bs=1M count=9 2>&1 | grep -o 'No space'
httpd -p 80 && echo listens
awk '{print ($2 > 65535), $3}' /proc/self/uid_map
"""
CONFIG = f"""
kind: CommandOrDaemon
executable: /bin/sh
arguments: {json.dumps(["-ec", SCRIPT])}
writable-root: true
writable-root-size: 4Mi
memory-limit: 64Mi
volumes: {{/data: !Volume {{name: data}}}}
"""


def test_a_delivered_image_runs_with_its_owners_a_writable_root_and_a_volume(full_node):
    node = full_node
    sandbox = [line for line in DEFAULT_SANDBOX_TEXT.splitlines() if str(DEFAULT_SANDBOX_KEY) not in line]
    node.write("/etc/lithos/sandboxes/db.yaml", "\n".join(sandbox).replace("@{role}", "db"))
    node.write("/etc/lithos/processes/db.yaml", "job: {kind: Command, image: db.1, config: /config/image.yaml}")
    node.write("/root/image/config/image.yaml", CONFIG)
    node.run(f"""
        cd /root/image
        cp -a {IMAGE}/bin .
        install -d -m 1777 tmp
        install -d -m 2750 -o 999 -g 998 data
        install -m 600 -o 999 -g 0 /dev/null data/seed
        install -D -m 640 -g 42 /dev/null etc/private
    """)
    node.wait_for(f"busybox wget -qO- http://127.0.0.1:{VERWALTER_PORT}/v1/nodes | grep -w db")
    node.run("manor push /root/image --url 127.0.0.1 --sandbox db --name db.1")
    assert node.run("stat -c %U /var/lib/lithos/containers/db/db.1/data") == "verwalter"
    node.load_modules()
    for run in (1, 2):
        assert node.run("lithos_cmd --tee db job").splitlines() == [
            "755 0:0", "1777 0:0", "2750 999:998", "600 999:0", "640 0:42",
            f"volume {run} root 1", str(64 << 20), "No space", "listens", "1 65536",
        ]  # fmt: skip
    run_layer_on_it(node)
    run_set_id_program(node)


def run_layer_on_it(node):
    script = "stat -c '%a %u:%g' /etc/private /data/new; ls /data; test ! -e /tmp; echo x >> /etc/private"
    config = {"kind": "Command", "executable": "/bin/sh", "arguments": ["-ec", script], "writable-root": True}
    top = "/var/lib/lithos/containers/db/db.2"
    node.write(f"{top}/config/image.yaml", json.dumps(config))
    node.write(f"{top}/data/new", "new")
    node.write(f"{top}/.manor-attributes", "600 7:8 data/new")
    node.write(f"{top}/.manor-layer", "manor-layer 1\nbelow db.1\ndeleted data\ndeleted tmp")
    node.write("/etc/lithos/processes/db.yaml", "job: {kind: Command, image: db.2, config: /config/image.yaml}")
    assert node.run("lithos_cmd --tee db job").splitlines() == ["640 0:42", "600 7:8", "new"]


def run_set_id_program(node):
    """Such a container is started without bubblewrap."""
    script = "/usr/bin/id -ru; /usr/bin/id -u; stat -c %h /usr/bin/id; cat /sys/fs/cgroup/memory.max"
    config = {"kind": "Command", "executable": "/bin/sh", "arguments": ["-ec", script], "writable-root": True}
    config |= {"set-id": True, "pid-1": True, "user-id": 9, "group-id": 9, "memory-limit": "64Mi"}
    top = "/var/lib/lithos/containers/db/db.3"
    node.write(f"{top}/config/image.yaml", json.dumps(config))
    node.write(f"{top}/.manor-layer", "manor-layer 1\nbelow db.1")
    node.write(f"{top}/.manor-privileges", "4000 0 0 0 usr/bin/id")
    node.run(
        f"cp -L --parents /usr/bin/id $(ldd /usr/bin/id | grep -o '/[^ ]*') {top}; ln {top}/usr/bin/id {top}/equal"
    )
    node.run(f"chown -R verwalter: {top}")
    node.write("/etc/lithos/processes/db.yaml", "job: {kind: Command, image: db.3, config: /config/image.yaml}")
    assert node.run("lithos_cmd --tee db job").splitlines() == ["9", "0", "1", str(64 << 20)]
