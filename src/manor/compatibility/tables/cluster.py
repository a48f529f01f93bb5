"""What has changed in `manor.cluster` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "cluster": "demo",
        "cluster.base": "demo.base_image",
        "cluster.demo": "demo.main",
        "cluster.front": "demo.proxy",
        "cluster.guestbook": "demo.example_site",
        "cluster.record": "demo.state_file",
        "cluster.site": "demo.load_generator",
    },
)
