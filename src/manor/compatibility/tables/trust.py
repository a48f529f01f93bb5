"""What has changed in `manor.trust` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "trust.node_name:PRINT_NODE_NAME": "shell:PRINT_NODE_NAME",
        "trust.private_file:create_private_file": "compatibility.retired.unused.trust:create_private_file",
    },
)
