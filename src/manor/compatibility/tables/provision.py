"""What has changed in `manor.provision` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "provision.removal_plan:Risk": "compatibility.retired.findings:Risk",
        "provision.clusters:ASK_AGAIN_S": "client.wait:EVERY_S",
        "provision.clusters:BACK_WITHIN_S": "client.timeouts:RESTART_WITHIN_S",
        "provision.clusters:CANTAL_PORT": "ports:CANTAL_PORT",
        "provision.clusters:COMMAND_TIMEOUT_S": "provision.remote:COMMAND_TIMEOUT_S",
        "provision.clusters:LAST_WORDS_MAX": "provision.remote:ERROR_CHARACTERS_MAX",
        "provision.clusters:LED_AGAIN_WITHIN_S": "client.timeouts:RESTART_WITHIN_S",
        "provision.clusters:RemoteFailed": "provision.remote:RemoteFailed",
        "provision.clusters:act": "compatibility.retired.action_writers:act",
        "provision.clusters:as_root": "provision.remote:as_root",
        "provision.joining:POLL_S": "client.wait:EVERY_S",
        "provision.joining:wait_for": "compatibility.retired.deployment:wait_for",
        "provision.node_config:ON_NODE": "compatibility.retired.nodes:CONFIGURE_COMMAND",
        "provision.node_config:run_on_node": "compatibility.retired.unused.provision:run_on_node",
        "provision.on_node:Told": "Result",
        "provision.on_node:Wanted": "Request",
        "provision.on_node:having": "units_in_state",
        "provision.packages:BUILT": "packaging.deb:BUILT",
        "provision.preflight:SetupFailed": "provision.errors:SetupFailed",
        "provision.receivers:POLL_S": "client.wait:EVERY_S",
        "provision.ssh_nodes:NODE_STORE": "compatibility.retired.nodes:STORE_COMMAND",
    },
    members={
        "provision.clusters:Cluster.another_agent": "compatibility.retired.unused.provision:another_agent",
    },
    forms={
        "provision.forgetting:view_of": {"schedule": "compatibility.retired.schedule_readers:as_schedule"},
    },
)
