"""Follow the guide to previews on a cluster that is set up. CI has a login without root, and only its token."""

import json

from manor.config.ports import VERWALTER_PORT
from tests.docs.pages import DOCS, commands, is_shown, write_files
from tests.docs.procedures import Computer
from tests.vagga.oci_images import busybox_layer, layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

ACCOUNT = "id deploy || { useradd -m -p '*' deploy; cp -r /root/.ssh ~deploy; chown -R deploy ~deploy; }"
STAND_INS = {"busybox:1.37": "oci:busybox", "node1.example.com": "node1", "example.com": "test"}


def follow_preview_guide(cluster, admin_config, directory):
    guide = (DOCS / "teams/staging.md").read_text().partition("## Previews")[2]
    for name, stand_in in STAND_INS.items():
        guide = guide.replace(name, stand_in)
    (create_token, _), deploy, down = commands(guide)
    admin = Computer(cluster, admin_config)
    runner = Computer(cluster, directory / "config", directory / "project")
    runner.environment["MANOR_SSH_COMMAND"] += " -oControlPath=none"  # or it would share root's connection
    cluster.run("node1", "sh", "-ec", ACCOUNT)
    write_files(guide, runner.directory)
    write_layout(runner.directory / "busybox", [busybox_layer(), layer("bin/httpd -> busybox")], Cmd=["sh"])

    def use_token(command):
        token = runner.environment["MANOR_TOKEN"] = admin.run(command).stdout.strip()
        agent = cluster.agent("node1", VERWALTER_PORT, token)
        wait_until(
            lambda: agent.ask("GET", "/v1/status").status == 200,
            "node1 knows the token",
            within_s=180,
            tolerate=NODE_ERRORS,
        )

    def follow(command, shown):
        output = runner.run(command).stdout
        assert all(is_shown(line, output) for line in shown), output

    def copies():
        return sum(cluster.file(node, "/var/lib/manor/volumes/pr-17/data").exists() for node in cluster.names)

    use_token("manor token create careful --role deployer --project 'pr-*'")
    follow(*deploy)
    assert "needs a token with `--delete-volumes`" in runner.run(down[0], status=5).stderr
    assert cluster.agent("node1", VERWALTER_PORT, admin.token).get("/v1/roles")["pr-17"]["version"]
    assert copies() == 1

    use_token(create_token)
    listed = json.loads(admin.manor("token", "list", "--json").stdout)
    assert {token["name"]: token["projects"] for token in listed if token["delete_volumes"]} == {"previews": ["pr-*"]}
    follow(*down)
    assert copies() == 0
    runner.run(down[0])
