"""Find and read volumes.json, in which the orchestrator describes this node's volumes."""

from __future__ import annotations

from pathlib import Path

from manor.host.lithos_files.master_config import MasterConfig
from manor.host.volumes.presence import OWN_VOLUMES_FILE, OwnVolumes, read_own_volumes


def own_volumes_of(config: MasterConfig) -> OwnVolumes:
    """Read the file beside the service map; empty without an orchestrator. Raises OSError."""
    return read_own_volumes(Path(config.services_file).with_name(OWN_VOLUMES_FILE))
