"""`vagga _build --explain`: compare an image's recipe with the current one to explain a cache miss."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from manor.vagga.build.cache_keys import RecipeStep
from manor.vagga.errors import UnknownVersion
from manor.vagga.project.config import build_order
from manor.vagga.redaction import redact_data, redact_urls

if TYPE_CHECKING:
    from manor.vagga.build.image_lookup import Images

PATHS_MAX: Final = 10


class Explanation(msgspec.Struct, frozen=True):
    """Whether one container needs a rebuild, and why."""

    container: str
    rebuild: bool
    reasons: list[str]

    def __str__(self) -> str:
        if not self.rebuild:
            return "\n  ".join([f"{self.container}: up to date", *self.reasons])
        return "\n  ".join([f"{self.container}: rebuild needed", *self.reasons])


def explain(images: Images, names: Sequence[str]) -> list[Explanation]:
    """Explain containers and their dependencies, in build order."""
    result: list[Explanation] = []
    stale: set[str] = set()
    for name in build_order(list(names), images.project.containers):
        rebuilt = [other for _, other in images.project.containers[name].built_from() if other in stale]
        reasons = [] if images.find(name) is not None else changes_of(images, name)
        if images.find(name) is None or rebuilt:
            stale.add(name)
            reasons += [f"base {other} is rebuilt first" for other in rebuilt]
            reasons = reasons or [images.why(name)]
        elif images.needs_build(name):
            reasons = ["the Dockerfile may download something, which `_build` checks each time"]
        result.append(Explanation(name, name in stale, reasons))
    return result


def changes_of(images: Images, name: str) -> list[str]:
    """List the differences between the current image and the configuration."""
    current = images.store.current(name)
    if current is None:
        link = images.store.links / name
        return ["image is missing"] if link.is_symlink() else ["never built"]
    try:
        wanted = images.versions.recipe(name)
    except UnknownVersion as error:
        return [f"version unknown before the build: {error.missing}"]
    there = msgspec.json.decode((current.directory / "recipe.json").read_bytes(), type=list[RecipeStep])
    total, same = len(wanted), 0
    for old, new in zip(there, wanted, strict=False):
        if old.version != new.version:
            break
        same += 1
    if same == len(there) == total:
        meta = current.meta()
        if meta.ids != images.maps(name).texts:
            return ["id map changed"]
        bases = {other: image.meta().identity for other in meta.made_from if (image := images.find(other))}
        return [f"base {other} was rebuilt" for other in bases if bases[other] != meta.made_from[other]]
    reasons = []
    if same < total:
        new, plain = wanted[same], msgspec.json.decode(msgspec.json.encode(wanted[same].counts))
        head = f"step {same + 1} of {total}, {new.title}: "
        old_step = there[same] if same < len(there) else None
        if old_step is None or old_step.step != new.step:
            reasons.append(head + (f"was {redact_urls(old_step.title)}" if old_step else "is new"))
        else:
            found = list(_differences(redact_data(old_step.counts), redact_data(plain)))
            has_source = images.project.containers[name].setup[same].needs_container is not None
            unseen = "the container it uses has changed" if has_source else "credentials or id ranges changed"
            reasons += [head + text for text in found or [unseen]]
    else:
        reasons.append(f"steps {total + 1}-{len(there)} are gone")
    ran = f"steps {same + 1}-{total} will run" if same + 1 < total else f"step {total} will run" if same < total else ""
    kept = f"steps 1-{same} are cached" if same > 1 else "step 1 is cached" if same else ""
    reasons.append(", ".join(filter(None, (kept, ran))) or "the end of the build will run")
    return reasons


def _differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    for key in sorted({*old, *new}):
        was, now = old.get(key), new.get(key)
        if was == now:
            continue
        if key == "files" and isinstance(was, list) and isinstance(now, list):
            yield from _paths({entry[0]: entry[1:] for entry in was}, {entry[0]: entry[1:] for entry in now})
        elif key == "built" and isinstance(was, dict) and isinstance(now, dict):
            for name in sorted(was.keys() & now.keys()):
                yield from (f"{name}: {text}" for text in _differences(was[name], now[name]))
        elif isinstance(was, list) and isinstance(now, list):
            number = next((n for n, pair in enumerate(zip(was, now, strict=False)) if pair[0] != pair[1]), None)
            if number is None:
                number = min(len(was), len(now))
            kind = "line" if key == "lines" else f"item of `{key}`"
            yield f"{kind} {number + 1} was {_shown(was, number)}, is {_shown(now, number)}"
        else:
            yield f"`{key.replace('_', '-')}` was {_text(was)}, is {_text(now)}"


def _paths(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    changes = [f"{path or '.'} added" for path in sorted(new.keys() - old.keys())]
    changes += [f"{path or '.'} removed" for path in sorted(old.keys() - new.keys())]
    changes += [f"{path or '.'} changed" for path in sorted(old.keys() & new.keys()) if old[path] != new[path]]
    yield from changes[:PATHS_MAX]
    if len(changes) > PATHS_MAX:
        yield f"and {len(changes) - PATHS_MAX} more"


def _shown(items: Sequence[Any], number: int) -> str:
    return _text(items[number]) if number < len(items) else "not there"


def _text(value: Any) -> str:
    text = f'"{value}"' if isinstance(value, str) else msgspec.json.encode(value).decode()
    return text if len(text) <= 100 else text[:99] + "…"
