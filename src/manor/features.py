"""What a node can do. Nodes list their features; those of releases that did not are inferred from the table here."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple, Protocol


class Feature(StrEnum):
    """Something that a client uses and some release lacks. The values are sent to other releases: never change one."""

    ALLOWED_DOMAINS = "allowed-domains"  # below another project's wildcard
    ASSETS = "assets"  # its ingress keeps those of earlier releases
    ATOMIC_SCALE = "atomic-scale"  # the action `scale` takes `counts`
    BACKUP_TOOLS = "backup-tools"  # measuring or removing a snapshot
    BACKUPS = "backups"  # off-site, and the options of roles that came with them
    BOOT_HOLD = "boot-hold"  # it waits for a schedule after a boot, which `manor node start-services` overrides
    CALLS = "calls"  # `cli/node_calls.py`
    CERTIFICATES = "certificates"
    CONTENT_CHECKS = "content-checks"  # whether services use what was restored or loaded
    CONTINUOUS_BACKUPS = "continuous-backups"  # and the logins of a restored database
    DELETE_VOLUME = "delete-volume"  # with a token
    EARLIER_CONTENT = "earlier-content"  # it deletes `.replaced/` with a volume
    EXACT_RESTORES = "exact-restores"  # it checks a restore against its order, and dates files by their ctime
    FENCES = "fences"  # it stops the containers of a volume that another node takes over
    FORKED_REPLAYS = "forked-replays"  # it restores a stream from the base of its parent
    HOST_MODE = "host-mode"  # of a published port
    INSPECTION = "inspection"  # it describes its copies of volumes, and can override a part of the boot hold
    LISTENERS = "listeners"  # `/v1/listeners`
    MAINTENANCE = "maintenance"
    MANUAL_RUNS = "manual-runs"  # `manor run JOB` counts as a run of that job
    ONE_OFF = "one-off"  # `lithos_cmd --one-off`, and its options for the process
    ONE_TRIP = "one-trip"  # it takes an upload, its release and the action in a row, and stops at a failure
    ONE_WRITER = "one-writer"  # it locks databases, and stops a renamed daemon before its successor starts
    PAUSED_JOBS = "paused-jobs"
    PROCESSES = "processes"  # `lithos_ps --processes`
    RECORD = "record"  # it stores the cluster record
    ROUTE_SCHEME = "route-scheme"
    SELF_TEST = "self-test"
    SHIPPED_LOG = "shipped-log"
    SPOOL = "spool"  # it can store a volume's archive before the download
    STICKY_SESSIONS = "sticky-sessions"
    STORAGE = "storage"  # replicated volumes
    STORED_ENV = "stored-env"  # it keeps and backs up what `manor env` stores
    TEE = "tee"  # `lithos_cmd --tee`
    TRANSFERS = "transfers"  # it moves, loads and restores volumes by itself
    VOLUMES = "volumes"


class _Release(NamedTuple):
    """A release that lists no features, and how it differs from the one before."""

    module: str  # the first that has this file
    state_format: int
    ingress_format: int
    added: tuple[Feature, ...]


# The first release has none of the features. This table is complete: a new feature is only added to `Feature`.
OLDER_RELEASES: Final = (
    _Release(
        module="verwalter/volume_files.py",
        state_format=2,
        ingress_format=1,
        added=(Feature.CERTIFICATES, Feature.TEE, Feature.VOLUMES),
    ),
    _Release(
        module="provision/node_store.py",
        state_format=2,
        ingress_format=2,
        added=(
            Feature.BACKUPS,
            Feature.MAINTENANCE,
            Feature.ONE_OFF,
            Feature.PROCESSES,
            Feature.RECORD,
        ),
    ),
    _Release(
        module="transfer/launcher.py",
        state_format=2,
        ingress_format=3,
        added=(Feature.BACKUP_TOOLS, Feature.DELETE_VOLUME, Feature.SELF_TEST, Feature.SHIPPED_LOG, Feature.TRANSFERS),
    ),
)


class _Report(Protocol):
    @property
    def features(self) -> list[str] | None: ...
    @property
    def state_format(self) -> int: ...
    @property
    def ingress_format(self) -> int: ...


def has_feature(report: _Report, feature: Feature) -> bool:
    """An older leader drops the list from the reports that it passes on, so a node may seem older than it is."""
    if report.features is not None:
        return feature in report.features
    return any(
        feature in release.added
        for release in OLDER_RELEASES
        if (report.ingress_format, report.state_format) >= (release.ingress_format, release.state_format)
    )
