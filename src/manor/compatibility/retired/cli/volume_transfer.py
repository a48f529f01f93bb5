"""The released class `Transfer`, for programs that import it. manor itself uses `manor.volume_operations`."""

from __future__ import annotations

from typing import IO

from manor.volume_operations import legacy, load, move, save
from manor.volume_operations.access import VolumeAccess


class Transfer(VolumeAccess):
    def copy(self, key: str, source: str, target: str, *, final: bool, in_place: bool = False) -> None:
        legacy.copy(self, key, source, target, final=final, in_place=in_place)

    def save(self, key: str, node: str, output: IO[bytes]) -> None:
        save.write_archive(self, key, node, output)

    def load(self, key: str, node: str, archive: IO[bytes], *, gzip: bool) -> None:
        self.say(f"uploading to {node}")
        self.on_node(node, "extract-gzip" if gzip else "extract", key, stdin=archive)
        self.activate(key, node)

    def activate(self, key: str, node: str) -> None:
        load.activate(self, key, node)

    def move(self, key: str, target: str) -> None:
        move.move_data(self, move.MoveRequest(volume=key, target=target))
