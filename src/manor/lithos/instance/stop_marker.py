"""The file that tells a container's lithos_cmd or master that another process has stopped it."""

from __future__ import annotations

from typing import Final

from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.state import Record

_MARKER: Final = "stopped"  # in the container's runtime directory


def mark_stopped(places: Places, record: Record) -> bool:
    """Create the marker, and return False if it was there already."""
    try:
        (places.files_of(record.id) / _MARKER).touch(exist_ok=False)
    except OSError as error:
        return not isinstance(error, FileExistsError)
    return True


def was_stopped(places: Places, record: Record) -> bool:
    return (places.files_of(record.id) / _MARKER).exists()
