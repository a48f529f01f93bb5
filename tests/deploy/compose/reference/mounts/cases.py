"""The rows of the table: every kind of mount, with each source that applies, for one and two replicas."""

import random
from dataclasses import dataclass

# These mounts start with what the image has at the mount point, which is nothing or some files.
OF_IMAGE = ("none", "named", "anonymous", "image-volume", "tmpfs")
_OF_CHECKOUT = ("missing", "empty", "committed", "ignored", "private")
_SOURCES = {
    **dict.fromkeys(OF_IMAGE, ("missing", "image")),
    **dict.fromkeys(("directory", "directory-ro", "file", "file-ro", "source", "source-ro"), _OF_CHECKOUT),
    **dict.fromkeys(("host", "host-ro"), ("missing", "empty", "filled", "private")),
    # Docker starts no service whose config or secret is missing.
    **dict.fromkeys(("config", "secret"), _OF_CHECKOUT[1:]),
}
# A service that listens on a port may be updated in another order: its new instance starts first.
_LISTENING = (("none", "missing"), ("anonymous", "missing"), ("image-volume", "missing"), ("directory", "committed"))


@dataclass(frozen=True)
class Case:
    mount: str
    source: str
    replicas: int
    listens: bool = False

    @property
    def name(self):
        """The name of its service, and of its source."""
        return f"{self.mount}-{self.source}{'-port' if self.listens else ''}-{self.replicas}"

    @property
    def kind(self):
        return self.mount.removesuffix("-ro")

    @property
    def is_read_only(self):
        return self.mount.endswith("-ro")

    @property
    def is_file(self):
        return self.kind in ("file", "config", "secret")

    @property
    def project(self):
        """manor restarts a project's services in turn, so they are spread over projects that are handled at once.

        Services that mount `.` share all their files, so each form of that mount has a project to itself.
        """
        return f"{self.mount if self.kind == 'source' else self.source}-{self.replicas}"


CASES = [
    *(Case(mount, source, count) for mount, sources in _SOURCES.items() for source in sources for count in (1, 2)),
    *(Case(mount, source, count, listens=True) for mount, source in _LISTENING for count in (1, 2)),
]


def sample(seed):
    """Return one case of each kind of mount."""
    generator = random.Random(seed)
    kinds = dict.fromkeys(case.kind for case in CASES)
    return [generator.choice([case for case in CASES if case.kind == kind]) for kind in kinds]
