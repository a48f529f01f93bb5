"""Find the VOLUMEs of a Compose project's images before they are pulled or built.

Only an image's config is fetched, and only once. The answers serve early notices: the built image decides.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from manor.config.errors import ManorError
from manor.deploy.compose.generated import GeneratedContainer
from manor.deploy.compose.steps import DockerfileStep, ImageStep
from manor.host.kernel.files import write_whole
from manor.vagga.image_store.platforms import skopeo_options
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.inputs.image_references import image_problem, image_reference, without_ignored_tag

INSPECT_WITHIN_S: Final = 10
THREADS_MAX: Final = 8


class _Recipe(NamedTuple):
    """What a container's VOLUMEs come from."""

    # This is an image reference.
    base: str | None = None
    architecture: str | None = None
    added: frozenset[str] = frozenset()


class _ImageDocument(msgspec.Struct):
    config: RuntimeConfig | None = None


def find_image_volumes(
    containers: Mapping[str, GeneratedContainer], root: Path, cache: Path, *, refresh: bool = False
) -> dict[str, set[str]]:
    """Return the mount points by container, as far as they can be known. `containers` are those of vagga.yaml."""
    recipes = {name: _recipe(containers, name, root) for name in containers}
    keys = {recipe: _cache_key(recipe, root) for recipe in recipes.values() if recipe.base}
    known: dict[str, list[str]] = {}
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        known = {} if refresh else msgspec.json.decode(cache.read_bytes(), type=dict[str, list[str]])
    missing = {key: recipe for recipe, key in keys.items() if key not in known}
    if missing:
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(THREADS_MAX) as pool:
            known |= zip(missing, pool.map(lambda recipe: _inspect(recipe, root), missing.values()), strict=True)
        write_whole(cache, msgspec.json.encode({key: known[key] for key in keys.values()}), mode=0o600)
    return {name: {*recipe.added, *(known[keys[recipe]] if recipe.base else ())} for name, recipe in recipes.items()}


def _recipe(containers: Mapping[str, GeneratedContainer], name: str, root: Path) -> _Recipe:
    # Any other container is in the project's own vagga.yaml.
    if name not in containers:
        return _Recipe()
    step = containers[name].base
    if isinstance(step, str):
        return _recipe(containers, step, root)
    if isinstance(step, ImageStep):
        return _Recipe(step.reference, step.architecture)
    return _dockerfile_recipe(step, root)


def _dockerfile_recipe(step: DockerfileStep, root: Path) -> _Recipe:
    parsed = step.parse(root)
    if parsed is None:
        return _Recipe()
    base, added = parsed.volumes()
    if base is None:
        return _Recipe(added=frozenset(added))
    architecture = base.architecture or step.architecture
    if built := step.built_contexts.get(base.name):
        below = _dockerfile_recipe(msgspec.structs.replace(built, architecture=architecture), root)
        return below._replace(added=below.added | added)
    name = step.image_contexts.get(base.name, base.name)
    return _Recipe(image_reference(name), architecture, frozenset(added))


def _cache_key(recipe: _Recipe, root: Path) -> str:
    transport, _, rest = str(recipe.base).partition(":")
    changed_at = 0
    if transport != "docker":
        path = root / rest.partition(":")[0]
        with contextlib.suppress(OSError):
            changed_at = os.stat(path / "index.json" if transport == "oci" else path).st_mtime_ns
    return f"{recipe.base} {recipe.architecture} {changed_at}"


def _inspect(recipe: _Recipe, root: Path) -> list[str]:
    """Return the VOLUMEs of a recipe's base image.

    An image that cannot be read counts as one without VOLUMEs, so that working offline is not slowed again.
    """
    from manor.vagga.inputs.downloads import run_host

    reference = str(recipe.base)
    if image_problem(reference):
        return []
    transport, _, rest = reference.partition(":")
    reference = without_ignored_tag(reference) if transport == "docker" else f"{transport}:{root / rest}"
    options = [f"--command-timeout={INSPECT_WITHIN_S}s", *skopeo_options(recipe.architecture)]
    try:
        text = run_host("skopeo", [*options, "inspect", "--config", "--raw", reference])
        config = msgspec.json.decode(text, type=_ImageDocument).config
    except (ManorError, msgspec.MsgspecError):
        return []
    return sorted(config.volumes or ()) if config else []
