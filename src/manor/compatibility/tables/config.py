"""What has changed in `manor.config` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "config.compose": "config.yaml_tree",
        "config.reading": "config.read_context",
        "config.report": "config.problem_log",
        "config.structs": "compatibility.retired.data_struct",
        "config.syntax": "config.syntax_errors",
    },
    names={
        "config.plain_data:Trouble": "ValueErrors",
        "config.problem_log:Budget": "NodeBudget",
        "config.problem_log:Stop": "ParseAborted",
        "config.read_context:Reading": "ReadContext",
    },
)
