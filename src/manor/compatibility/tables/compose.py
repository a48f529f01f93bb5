"""What has changed in `manor.compose` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "compose.compiler:EMPTY_MOUNTS_KEY": "compatibility.retired.compiler:EMPTY_MOUNTS_KEY",
        "compose.compiler:NativeProject": "compatibility.retired.compiler:NativeProject",
        "compose.compiler:compile_project": "compatibility.retired.compiler:compile_project",
        "compose.image_steps:dockerfiles_of": "compatibility.retired.compiler:dockerfiles_of",
        "compose.image_steps:parse_dockerfile": "compatibility.retired.compiler:parse_dockerfile",
        "compose.images:copies_dotenv": "compatibility.retired.compiler:copies_dotenv",
        "compose.local.project:CHECK_INTERVAL_MAX_S": "compatibility.retired.unused.compose:CHECK_INTERVAL_MAX_S",
        "compose.mounts:CONTENT_DIRECTORY": "lithos.formats.tracked_files:CONTENT_DIRECTORY",
        "compose.mounts:TIME_ZONE_FILES": "compose.binds:TIME_ZONE_FILES",
        "compose.orphans:SETUP_KEY": "compatibility.retired.compiler:SETUP_KEY",
        "compose.orphans:keep_orphans": "compatibility.retired.compiler:keep_orphans",
        "compose.parser.dotenv:EXPANDED_LENGTH_MAX": "config.expansion:CHARACTERS_MAX",
    },
    dataclasses=[
        "compose.bind_sources:Source",
        "compose.image_choice:KnownImages",
        "compose.keys:Row",
        "compose.parser.loader:Selection",
        "compose.parser.merge:Override",
        "compose.parser.model:Project",
        "compose.parser.readers:Scope",
        "compose.process:RestartPolicy",
        "compose.service:Service",
        "compose.service:Target",
        "compose.yaml_output:Tagged",
    ],
    forms={
        "compose.orphans:find_orphans": {
            "release": "model.release:ReleaseSpec.read",
            "current": "model.release:ReleaseSpec.read",
        },
        "compose.orphans:volume_conflicts": {
            "release": "model.release:ReleaseSpec.read",
            "current": "model.release:ReleaseSpec.read",
        },
    },
    members={
        "compose.mounts:Mounts.has_named_volume": "compatibility.retired.compiler:has_named_volume",
        "compose.service:Service.require_sandbox": "compatibility.retired.compiler:require_sandbox",
    },
)
