"""What has changed in `manor.backup` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "backup.script_statuses": "shell.statuses",
        "backup.watchdog": "kernel.watchdog",
    },
    names={
        "backup.databases:shell": "shell:shell_command",
        "backup.model:Snapshot": "BackupSnapshot",
        "backup.dumps:GZIP_MAGIC": "volumes.dump_check:GZIP_MAGIC",
        "backup.dumps:HEAD_BYTES": "backup.dump_files:HEAD_BYTES",
    },
)
