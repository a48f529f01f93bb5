"""What has changed in `manor.delivery` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "delivery.display": "delivery.progress",
        "delivery.push": "client.push",
        "delivery.receiving": "delivery.receiver",
        "delivery.retry": "client.wait",
        "delivery.sharing": "delivery.rsync_daemon",
        "delivery.spread": "client.spread",
    },
    names={
        "delivery.manifest:noted_hashes": "read_cached_hashes",
        "delivery.objects:build_tree": "compatibility.retired.unused.delivery:build_tree",
        "delivery.objects:missing_objects": "compatibility.retired.unused.delivery:missing_objects",
        "delivery.progress:wording": "format_state",
        "delivery.receiver:Wrong": "BadObjects",
        "delivery.rsync:Way": "RsyncTransport",
    },
    dataclasses=[
        "delivery.attributes:Attributes",
        "delivery.layers:LayerFile",
        "delivery.manifest:Entry",
        "delivery.manifest:Manifest",
        "delivery.rsync:RsyncTransport",
        "delivery.source:Source",
    ],
    forms={
        "delivery.upload:wanted_ranges": {"begun": "compatibility.retired.begun_delivery:as_struct"},
    },
)
