"""What has changed in `manor.container` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "container.filters": "container.seccomp",
        "container.system_calls": "container.seccomp_allowlist",
    },
    names={
        "container.launch:Surroundings": "LaunchOptions",
        "container.requirements:kernel_version": "kernel.process:kernel_version",
    },
)
