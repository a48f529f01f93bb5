"""The leader's request to observe a project's data, and a node's response.

`lithos/fingerprints/` observes, and `updates/comparison.py` says whether it has changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from manor.model.names import PLAIN_NAME

_VolumeName = Annotated[str, msgspec.Meta(pattern=rf"\A{PLAIN_NAME.pattern}\Z")]


class DataRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A sandbox's entry in the service map.

    Attributes:
        id: each node responds once to it. Empty while no response is awaited.
        baseline: the id of the request at which the nodes list the files, while they compare with that list.
        volumes: the node of each of the project's volumes.
        entries: the update's new lithos entries, with the volumes that each can write to.
        job_volumes: those that its migrations can write to.
    """

    id: str = ""
    baseline: str = ""
    volumes: dict[_VolumeName, str] = {}
    entries: dict[str, tuple[str, ...]] = {}
    job_volumes: tuple[str, ...] = ()

    @property
    def written_volumes(self) -> set[str]:
        return set(self.job_volumes).union(*self.entries.values())


class DataObservation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What was seen of a project's data. Each text is a clause for the user, and is empty if it does not apply.

    Attributes:
        id: of the request.
        schemas: the fingerprint of each database, by its service, or by `VOLUME/PATH` for SQLite.
        unobserved: why a database may be missing from those.
        has_ledger: a database that the update's jobs can reach records its migrations where its fingerprint shows them.
        missing_ledger: in which database a migration of only the rows would go unnoticed.
        file_doubt: why the files that the update can write to are not known to be plain and unchanged.
        rewritten: which existing file the update has changed before it was ready.
        work: what an instance that is not ready yet may still be doing.
        only_start_period: that is only the time that its health check allows it.
        data_sign: what shows that the project has data, such as a connection to a queue.
    """

    id: str = ""
    schemas: dict[str, str] = {}
    unobserved: str = ""
    has_ledger: bool = False
    missing_ledger: str = ""
    file_doubt: str = ""
    rewritten: str = ""
    work: str = ""
    only_start_period: bool = False
    data_sign: str = ""


def merge_observations(id: str, parts: Sequence[DataObservation]) -> DataObservation:
    """Combine the responses of several nodes."""
    names = sorted({name for part in parts for name in part.schemas})
    schemas = {name: sorted({part.schemas[name] for part in parts if name in part.schemas}) for name in names}
    work = min(parts, key=lambda part: (not part.work, part.only_start_period), default=DataObservation())
    return DataObservation(
        id=id,
        schemas={name: " ".join(digests) for name, digests in schemas.items()},
        unobserved=next((part.unobserved for part in parts if part.unobserved), ""),
        has_ledger=any(part.has_ledger for part in parts),
        missing_ledger=next((part.missing_ledger for part in parts if part.missing_ledger), ""),
        file_doubt=next((part.file_doubt for part in parts if part.file_doubt), ""),
        rewritten=next((part.rewritten for part in parts if part.rewritten), ""),
        work=work.work,
        only_start_period=work.only_start_period,
        data_sign=next((part.data_sign for part in parts if part.data_sign), ""),
    )
