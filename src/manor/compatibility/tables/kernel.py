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
        "kernel.netlink:HEADER": "kernel.netlink_messages:HEADER",
        "kernel.netlink:NAME_BYTES_MAX": "kernel.rtnetlink:NAME_BYTES_MAX",
        "kernel.netlink:receive_messages": "kernel.netlink_messages:receive_messages",
        "kernel.threads:know_structs": "preload_msgspec_types",
        "kernel.threads:take_short_turns": "shorten_gil_interval",
    },
)
