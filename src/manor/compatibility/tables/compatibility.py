"""What has changed in `manor.compatibility` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "compatibility.retired.cli.volume_transfer:ON_NODE": "compatibility.retired.nodes:VOLUME_COMMAND",
        "compatibility.retired.cli.volume_transfer:POLL_S": "client.wait:EVERY_S",
        "compatibility.retired.cli.volume_transfer:RENEW_EVERY_S": "volume_operations.access:RENEW_EVERY_S",
        "compatibility.retired.cli.volume_transfer:STOP_WITHIN_S": "client.timeouts:SETTLES_WITHIN_S",
        "compatibility.retired.cli.volume_transfer:run_on": "volume_operations.node_streams:run_on",
        "compatibility.retired.cli:deploy_compose": "compatibility.retired.cli.deploy:deploy_compose",
    },
)
