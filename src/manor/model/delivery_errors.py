"""Delivery errors and their exit statuses. Each docstring is an example message.

DeliveryError          1  refused or failed
    ImageMalformed     7  the tree or manifest is not a deliverable image
    NameTaken          8  the name exists with other contents
    BadUsage           2  invalid options or names
        NotBegun       2  the node has no such delivery in progress
    NotSupported       2  an unsupported kind of input
    Corrupt            1  an upload does not match the manifest
    Busy               1  a node is at its limit of concurrent transfers
    Unreachable        1  a node does not respond
    DiskFailed         1  the node cannot write to its disk
        NoSpace        1  the disk is too full
"""

from __future__ import annotations

from manor.config.errors import ManorError


class DeliveryError(ManorError):
    """Base class of delivery errors."""


class ImageMalformed(DeliveryError):
    """/srv/image/dev/null: is a device; only regular files, directories and symbolic links are delivered"""

    exit_status = 7


class NameTaken(DeliveryError):
    """site/app.1 exists with other contents (id 4f2a...); images are never replaced, give it another name"""

    exit_status = 8


class BadUsage(DeliveryError):
    """`--metadata` needs `--version` and `--role`"""

    exit_status = 2


class NotBegun(BadUsage):
    """no delivery of site/app.1 is in progress; call `begin` first"""


class NotSupported(DeliveryError):
    """`app.tar: pushing an archive` is not supported yet"""

    exit_status = 2

    def __init__(self, what: str) -> None:
        super().__init__(f"`{what}` is not supported yet")


class Corrupt(DeliveryError):
    """usr/bin/python3: other contents than announced"""


class Busy(DeliveryError):
    """10.0.0.2 is at its limit of transfers"""


class Unreachable(DeliveryError):
    """10.0.0.2:8379 is unreachable: Connection refused"""


class DiskFailed(DeliveryError):
    """/var/lib/lithos/containers/site: Read-only file system; check the node's disk"""


class NoSpace(DiskFailed):
    """1.2 GiB are free below /var/lib/lithos/containers/site, 2.0 GiB are needed"""
