"""What has changed in `manor.backup` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "backup.continuous.plan": "backup.choice.shortfalls",
        "backup.continuous.unsaved_content": "backup.choice.uncovered",
        "backup.script_statuses": "shell.statuses",
        "backup.watchdog": "kernel.watchdog",
    },
    names={
        "backup.choice.shortfalls:moment_of": "compatibility.retired.unused.backup:moment_of",
        "backup.choice.shortfalls:refuse_replaced": "backup.choice.chooser:refuse_replaced",
        "backup.choice.shortfalls:release_of": "backup.restore_records:release_of",
        "backup.choice.shortfalls:with_later_files": "backup.choice.candidates:with_later_files",
        "backup.continuous.later_files:add_later_files": "compatibility.retired.unused.backup:add_later_files",
        "backup.continuous.streamer:CATCH_UP_FILE": "backup.continuous.catch_up:CATCH_UP_FILE",
        "backup.continuous.streamer:NEW_BASE_FILE": "backup.continuous.base:NEW_BASE_FILE",
        "backup.daemon:is_due": "backup.due:is_due",
        "backup.databases:require_loaded": "compatibility.retired.unused.backup:require_loaded",
        "backup.databases:shell": "shell:shell_command",
        "backup.history:Choice": "backup.choice.newest:Choice",
        "backup.history:avoid_rejected": "backup.choice.chooser:avoid_rejected",
        "backup.history:choose": "compatibility.retired.unused.backup:choose",
        "backup.methods:capture": "compatibility.retired.unused.backup:capture",
        "backup.model:Snapshot": "BackupSnapshot",
        "backup.dumps:GZIP_MAGIC": "volumes.dump_check:GZIP_MAGIC",
        "backup.dumps:HEAD_BYTES": "backup.dump_files:HEAD_BYTES",
        "backup.model:excluded_volumes": "compatibility.retired.schedule_readers:excluded_volumes",
        "backup.paused_copy:SQLITE_HEADER": "volumes.database_files:SQLITE_HEADER",
        "backup.redis:PROGRAMS": "compatibility.retired.unused.backup:PROGRAMS",
        "backup.protocol:Request": "compatibility.retired.backup_request:Request",
        "backup.restore:SWAP_WITHIN_S": "backup.pending_swap:SWAP_WITHIN_S",
        "backup.restore:is_being_replaced": "backup.pending_swap:is_being_replaced",
        "backup.restore_plan:chosen_backups": "backup.restore_records:chosen_backups",
        "backup.restore_plan:describe_step": "backup.restore_description:describe_step",
        "backup.restore_plan:release_of": "backup.restore_records:release_of",
        "backup.restore_plan:restored_releases": "backup.restore_records:restored_releases",
        "backup.restore_points:list_points": "compatibility.retired.unused.backup:list_points",
    },
    members={
        "backup.model:Target.declared": "compatibility.retired.schedule_readers:declared",
    },
    forms={
        "backup.on_node:perform": {"request": "compatibility.retired.backup_request:as_request"},
        "backup.on_node:respond": {"request": "compatibility.retired.backup_request:as_request"},
        "backup.model:Target": {"schedule": "compatibility.retired.schedule_readers:as_schedule"},
    },
)
