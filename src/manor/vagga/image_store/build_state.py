"""The state that build steps pass on besides files. It is stored with each layer and restored on a cache hit."""

from __future__ import annotations

from typing import Any

import msgspec

from manor.vagga.image_store.runtime_config import RuntimeConfig


class Distribution(msgspec.Struct, frozen=True, kw_only=True):
    """The Linux distribution of a root."""

    name: str  # debian, ubuntu, alpine
    release: str  # bookworm, 22.04, v3.19


class BuildState(msgspec.Struct, kw_only=True):
    """Mutable while a step runs. All fields are part of layer cache keys, so a new one invalidates every cache.

    Attributes:
        epoch: later modification times are clamped to this; None until a base sets it.
        requested, build_dependencies: packages that stay, and packages removed at the end.
        tools: state of individual steps, such as the options of `!PipConfig`.
        pythons: interpreters that packages were installed for.
        removed, emptied, ensured: paths of `!Remove`, `!EmptyDir`, `!EnsureDir`.
        caches: mount point -> cache directory.
    """

    distribution: Distribution | None = None
    environ: dict[str, str] = {}
    epoch: int | None = None
    requested: list[str] = []
    build_dependencies: list[str] = []
    tools: dict[str, dict[str, Any]] = {}
    pythons: list[str] = []
    removed: list[str] = []
    emptied: list[str] = []
    ensured: list[str] = []
    caches: dict[str, str] = {}

    def copy(self) -> BuildState:
        return msgspec.json.decode(msgspec.json.encode(self), type=BuildState)

    @property
    def epoch_or_default(self) -> int:
        return 1 if self.epoch is None else self.epoch

    @property
    def image_config(self) -> RuntimeConfig:
        """The config of the image imported by `!Image` or `!Dockerfile`; empty without one."""
        return msgspec.convert(self.tools.get("image", {}), RuntimeConfig)

    @property
    def mounts(self) -> dict[str, str]:
        """Path below /work -> the directory of the image that steps and commands see there."""
        return self.tools.get("mounts", {})
