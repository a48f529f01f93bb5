"""What has changed in `manor.compatibility` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    keywords={"compatibility.retired.updates": {"this": "role"}},
    names={
        "compatibility.retired.cli.volume_transfer:ON_NODE": "compatibility.retired.nodes:VOLUME_COMMAND",
        "compatibility.retired.cli.volume_transfer:POLL_S": "client.wait:EVERY_S",
        "compatibility.retired.cli.volume_transfer:RENEW_EVERY_S": "volume_operations.access:RENEW_EVERY_S",
        "compatibility.retired.cli.volume_transfer:STOP_WITHIN_S": "client.timeouts:SETTLES_WITHIN_S",
        "compatibility.retired.cli.volume_transfer:run_on": "volume_operations.node_streams:run_on",
        "compatibility.retired.cli:deploy_compose": "compatibility.retired.cli.deploy:deploy_compose",
        "compatibility.retired.deployment.released_types:with_released_types": "compatibility.retired.deployment.in_place:with_released_types",
    },
    forms={
        "compatibility.retired.deployment.assembly:is_in_roles_file": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.assembly:mounts_of": {"release": "model.release:ReleaseSpec.read"},
        "compatibility.retired.deployment.assembly:review_volumes": {"current": "model.release:ReleaseSpec.read"},
        "compatibility.retired.deployment.assembly:stop_first_without_room": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.assembly:volumes_of": {"release": "model.release:ReleaseSpec.read"},
        "compatibility.retired.deployment.callbacks:start_rollback": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.checks:check_routes": {
            "roles": "compatibility.retired.deployment.forms:as_role_infos"
        },
        "compatibility.retired.deployment.checks:declare_role": {
            "present": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.checks:preview_volumes": {"current": "model.release:ReleaseSpec.read"},
        "compatibility.retired.deployment.checks:require_declarable": {
            "present": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.compose_deployment:ComposeDeployment.prepare": {
            "present": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.rollout:describe_problems": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.rollout:destination": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.rollout:progress": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.rollout:unsettled_version": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
        "compatibility.retired.deployment.rollout:update_target": {
            "role": "compatibility.retired.deployment.forms:as_role_info"
        },
    },
)
