"""A member of the WireGuard mesh, as the cluster record and a saved cluster both hold it."""

from __future__ import annotations

from typing import Annotated

import msgspec

# These values come from one node and are written into configuration files of others.
Word = Annotated[str, msgspec.Meta(pattern=r"\A[\w.:/%+=\[\]-]*\Z")]


class WireguardPeer(msgspec.Struct, frozen=True, kw_only=True):
    """A node in the mesh of `manor setup --encrypt`."""

    address: Word  # inside the mesh
    public_key: Word
    endpoint: Word  # ADDRESS:PORT at which the other nodes reach it

    @property
    def host(self) -> str:
        return self.endpoint.rpartition(":")[0].strip("[]")
