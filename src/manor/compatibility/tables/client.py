"""What has changed in `manor.client` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "client.conditions.rollout:BLOCKING": "client.conditions.rollout_status:BLOCKING",
        "client.conditions.rollout:LEADER_WITHIN_S": "client.timeouts:LEADER_WITHIN_S",
        "client.conditions.rollout:PROBLEMS_MAX": "client.conditions.rollout_status:PROBLEMS_MAX",
        "client.conditions.rollout:leader_problem": "compatibility.retired.deployment.rollout:leader_problem",
        "client.conditions.service_routing:wait_for_routing": "compatibility.retired.deployment.rollout:wait_for_routing",
        "client.conditions.target_ports:wait_for_targets": "compatibility.retired.deployment.rollout:wait_for_targets",
        "client.connection:CachedReads": "Connection",
        "client.connection:act": "compatibility.retired.action_writers:act",
        "client.problems:fetch_usage": "client.health_snapshot:fetch_usage",
        "client.push:NEVER_S": "client.spread:ERROR_PERSISTS_S",
        "client.push:POLL_S": "client.spread:POLL_S",
        "client.push:REPORTS_POLL_S": "client.timeouts:FAST_POLL_S",
        "client.push:REPORTS_WITHIN_S": "client.timeouts:REPORT_ARRIVES_WITHIN_S",
        "client.push:THE_USUAL_WAY": "DEFAULT_TRANSPORT",
        "client.snapshot:Snapshot": "ClusterSnapshot",
        "client.snapshot:schedule_of": "compatibility.retired.schedule_readers:schedule_of",
        "client.wait:RETRY_EVERY_S": "EVERY_S",
        "client.wait:retrying": "retry",
    },
    dataclasses=[
        "client.conditions.progress_rows:Row",
        "client.conditions.rollout:Observation",
        "client.conditions.rollout:Trouble",
        "client.conditions.rollout_status:Progress",
        "client.conditions.target_ports:ClosedTarget",
    ],
    forms={
        "client.push:report_publication": {"response": "compatibility.retired.responses:as_publication"},
        "client.push:send": {"begun": "compatibility.retired.begun_delivery:as_struct"},
    },
    members={
        "client.connection:Connection.act": "compatibility.retired.action_writers:act_on_connection",
    },
)
