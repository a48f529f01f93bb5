"""What has changed in `manor.kernel` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "kernel.identity": "kernel.fs_credentials",
        "kernel.inside": "kernel.rooted_paths",
        "kernel.links": "kernel.netlink",
    },
    names={
        "kernel.id_map:MAPPER_TIMEOUT_S": "kernel.user_namespaces:MAPPER_TIMEOUT_S",
        "kernel.id_map:write_maps": "apply_maps",
        "kernel.mounts:MS_MOVE": "compatibility.retired.unused.kernel:MS_MOVE",
        "kernel.mounts:MS_SHARED": "compatibility.retired.unused.kernel:MS_SHARED",
        "kernel.netlink:HEADER": "kernel.netlink_messages:HEADER",
        "kernel.netlink:NAME_BYTES_MAX": "kernel.rtnetlink:NAME_BYTES_MAX",
        "kernel.netlink:make_unreachable": "compatibility.retired.unused.kernel:make_unreachable",
        "kernel.netlink:receive_messages": "kernel.netlink_messages:receive_messages",
        "kernel.threads:know_structs": "preload_msgspec_types",
        "kernel.threads:take_short_turns": "shorten_gil_interval",
    },
)
