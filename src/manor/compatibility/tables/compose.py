"""What has changed in `manor.compose` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "compose.mounts:CONTENT_DIRECTORY": "compose.binds:CONTENT_DIRECTORY",
        "compose.mounts:TIME_ZONE_FILES": "compose.binds:TIME_ZONE_FILES",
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
)
