"""What has changed in `manor.volumes` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "volumes.database_files": "compatibility.retired.databases",
        "volumes.dump_check": "databases.dump_check",
        "volumes.engines": "databases.engines",
    },
    names={
        "volumes.database_files:SQLITE_HEADER": "databases.sqlite:SQLITE_HEADER",
        "volumes.database_files:find_sqlite_files": "databases.sqlite:find_sqlite_files",
        "volumes.database_files:find_data_directories": "databases.survey:find_servers",
        "volumes.database_files:table_sizes": "databases.survey:table_sizes",
        "volumes.mounts:per_node_volumes": "compatibility.retired.release_readers:per_node_volumes",
        "volumes.mounts:read_mounts": "compatibility.retired.release_readers:read_mounts",
        "volumes.mounts:read_only_volumes": "compatibility.retired.release_readers:read_only_volumes",
        "volumes.operation:Stage": "Milestone",
        "volumes.operation:read_operations": "compatibility.retired.schedule_readers:read_operations",
        "volumes.path_volumes:deployed_mounts": "model.views.volumes:deployed_mounts",
        "volumes.pin:cluster_state": "compatibility.retired.schedule_readers:cluster_state",
        "volumes.pin:excluded_volumes": "compatibility.retired.schedule_readers:excluded_volumes",
        "volumes.pin:read_pins": "compatibility.retired.schedule_readers:read_pins",
        "volumes.policy.failover:Failover": "verwalter.scheduler.roles.replication_round:Failover",
        "volumes.policy.replication:ReplicationStages": "verwalter.scheduler.roles.replication_round:ReplicationStages",
    },
    dataclasses=[
        "volumes.mounts:ServiceMounts",
        "volumes.policy.facts:RoleFacts",
        "volumes.policy.facts:Service",
        "volumes.policy.facts:WantedReplication",
        "volumes.policy.placement:Placement",
        "volumes.status:Observation",
        "volumes.status:VolumeStatus",
    ],
    forms={
        "volumes.hazards:find_hazards": {
            "current": "compatibility.retired.release_readers:as_service_mounts",
            "wanted": "compatibility.retired.release_readers:as_service_mounts",
        },
        "volumes.hazards:find_idle_volume_hazards": {
            "current": "compatibility.retired.release_readers:as_service_mounts",
            "wanted": "compatibility.retired.release_readers:as_service_mounts",
        },
        "volumes.policy.copies:follow_copies": {
            "nodes": "compatibility.retired.report_documents:as_volume_facts_by_host"
        },
        "volumes.policy.copies:has_copy": {"node": "compatibility.retired.report_documents:as_volume_facts"},
        "volumes.policy.copies:lift_fences": {
            "nodes": "compatibility.retired.report_documents:as_volume_facts_by_host"
        },
        "volumes.policy.unsaved:why_unsaved": {"node": "compatibility.retired.report_documents:as_volume_facts"},
    },
    members={
        "volumes.pin:ContinuousBackup.is_current": "compatibility.retired.protection:is_current",
        "volumes.pin:VolumePin.has_off_site_backup": "compatibility.retired.protection:has_off_site_backup",
        "volumes.policy.actions:PinActions.apply": "compatibility.retired.action_readers:apply_to_pins",
        "volumes.presence:OwnVolumes.is_in_doubt": "compatibility.retired.unused.volumes:is_in_doubt",
    },
)
