"""What has changed in `manor.model` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "model.health.snapshot:Snapshot": "HealthSnapshot",
        "model.backup_status:STATUS_FILE": "verwalter.backup_files:STATUS_FILE",
        "model.backup_status:read_backup_status": "verwalter.backup_files:read_backup_status",
        "model.health.snapshot:name_nodes": "model.names:name_nodes",
        "model.network.service_map:SERVICE_MAP_BYTES_MAX": "lithos.formats.service_map_file:SERVICE_MAP_BYTES_MAX",
        "model.network.service_map:read_service_map": "lithos.formats.service_map_file:read_service_map",
        "model.network.service_map:standby_path": "lithos.formats.service_map_file:standby_path",
        "model.rules.nodes:read_nodes": "compatibility.retired.report_documents:read_nodes",
        "model.schedule:Shelf": "ScheduleCache",
        "model.schedule:descent": "ancestors_of",
        "model.schedule:take_apart": "parse_result",
        "model.views.compose:HostnameRecord": "model.release:HostnameRecord",
        "model.views.compose:ProjectRelease": "compatibility.retired.deployment.assembly:ProjectRelease",
        "model.views.compose:ServiceRecord": "model.release:ServiceRecord",
        "model.views.listings:S": "model.documents:S",
        "model.views.listings:apply_report": "compatibility.retired.nodes:apply_report",
    },
    keywords={
        "model.rules": {"this": "role"},
    },
    forms={
        "model.ingress.routes:sandbox_problem": {"sandbox": "compatibility.retired.sandboxes:as_allowances"},
        "model.rules.nodes:Node": {
            "commands": "compatibility.retired.report_documents:commands",
            "continuous_backups": "compatibility.retired.report_documents:continuous_backups",
            "data_observations": "compatibility.retired.report_documents:data_observations",
            "ingress": "compatibility.retired.report_documents:ingress",
            "instances": "compatibility.retired.report_documents:instances",
            "jobs": "compatibility.retired.report_documents:jobs",
            "off_site_backups": "compatibility.retired.report_documents:off_site_backups",
            "roles": "compatibility.retired.report_documents:roles",
            "sandboxes": "compatibility.retired.report_documents:sandboxes",
            "volume_operations": "compatibility.retired.report_documents:volume_operations",
        },
        "model.rules.role:RoleRound.is_on_probation": {"instance": "compatibility.retired.report_documents:instance"},
    },
    members={
        "model.allowances:Allowances.of": "compatibility.retired.sandboxes:allowances_of",
    },
    dataclasses=[
        "model.health.instance_history:Track",
        "model.health.snapshot:HealthSnapshot",
        "model.role_state:Parent",
        "model.rules.nodes:Node",
        "model.schedule:Difference",
        "model.versions:Versions",
        "model.views.services:ClusterServices",
    ],
)
