"""What has changed in `manor.volumes` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "volumes.operation:Stage": "Milestone",
        "volumes.path_volumes:deployed_mounts": "model.views.volumes:deployed_mounts",
        "volumes.policy.failover:Failover": "verwalter.scheduler.roles.replication_round:Failover",
        "volumes.policy.replication:ReplicationStages": "verwalter.scheduler.roles.replication_round:ReplicationStages",
    },
    dataclasses=[
        "volumes.engines:Engine",
        "volumes.mounts:ServiceMounts",
        "volumes.policy.facts:RoleFacts",
        "volumes.policy.facts:Service",
        "volumes.policy.facts:WantedReplication",
        "volumes.policy.placement:Placement",
        "volumes.status:Observation",
        "volumes.status:VolumeStatus",
    ],
)
