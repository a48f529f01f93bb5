"""What has changed in `manor.volume_operations` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={"volume_operations.premises": "volume_operations.premise_checks"},
    names={
        "volume_operations.access:POLL_S": "client.wait:EVERY_S",
        "volume_operations.access:STOP_WITHIN_S": "client.timeouts:SETTLES_WITHIN_S",
        "volume_operations.backup_first:require_backups": "compatibility.retired.deployment.checks:require_backups",
        "volume_operations.backup_nodes:THIS_CLUSTER": "backup.history:THIS_CLUSTER",
        "volume_operations.backup_nodes:short_id": "backup.history:short_id",
        "volume_operations.password_check:check_passwords": "compatibility.retired.deployment.callbacks:check_passwords",
        "volume_operations.premises:Finding": "compatibility.retired.findings:PremiseFinding",
        "volume_operations.remove:RETRY_EVERY_S": "client.timeouts:SLOW_POLL_S",
        "volume_operations.remove:RETRY_FOR_S": "client.timeouts:RESTART_WITHIN_S",
        "volume_operations.remove:UNLISTED_WITHIN_S": "client.conditions.volumes:UNLISTED_WITHIN_S",
        "volume_operations.remove:run_removal": "compatibility.retired.unused.volume_operations:run_removal",
    },
    forms={
        "volume_operations.backup_nodes:call": {"request": "compatibility.retired.backup_request:as_request"},
        "volume_operations.backup_nodes:BackupNodes.call": {
            "request": "compatibility.retired.backup_request:as_request"
        },
        "volume_operations.usage:check_mounted": {"schedule": "compatibility.retired.schedule_readers:as_schedule"},
    },
    members={
        "volume_operations.access:VolumeAccess.act": "compatibility.retired.action_writers:act_on_volume",
        "volume_operations.access:VolumeAccess.unlock": "compatibility.retired.action_writers:unlock",
    },
)
