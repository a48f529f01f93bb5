"""Find the routers that may restrict access, whether or not they can be translated."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from manor.config.errors import Position
from manor.deploy.compose.traefik.middlewares import WITHOUT_EFFECT_ON_ACCESS, Options, expand
from manor.deploy.compose.traefik.routers import MIDDLEWARES_MAX, Routers, Section
from manor.deploy.compose.traefik.rules import Untranslatable, matchers_of

# Any other kind may turn a client away, and so may a plugin.
_OPEN_MIDDLEWARES: Final = {
    *WITHOUT_EFFECT_ON_ACCESS, "addprefix", "buffering", "compress", "grpcweb", "headers", "redirectregex",
    "redirectscheme", "replacepath", "replacepathregex", "stripprefix", "stripprefixregex",
}  # fmt: skip
_OPEN_MATCHERS: Final = {"host", "hostheader", "hostregexp", "path", "pathprefix", "pathregexp"}


def find_restricted(routers: Routers) -> Iterator[tuple[str, Position]]:
    """Yield the Compose service and the place of each router that may keep some clients from that service."""
    for router in routers.sections["routers"].values():
        if routers.hides_requests(router) or (not routers.ends_in_traefik(router) and _restricts(routers, router)):
            yield routers.owner_of_destination(router), router.at


def find_unused(routers: Routers) -> Iterator[tuple[str, Section]]:
    """Yield the middlewares that restrict access, but that no label names."""
    lists = [router.options.get("middlewares", "") for router in routers.sections["routers"].values()]
    for options in routers.middlewares.values():
        lists += [value for key, value in options.items() if key.lower().startswith("chain.")]
    named = {name.strip().partition("@")[0] for name in ",".join(lists).lower().split(",")}
    for name, section in routers.sections["middlewares"].items():
        kinds = {key.partition(".")[0].lower() for key in section.options}
        if name not in named and kinds - _OPEN_MIDDLEWARES - {"chain"}:
            yield name, section


def _restricts(routers: Routers, router: Section) -> bool:
    if not routers.public_entry_points(router) or routers.has_tls_options(router):
        return True
    if matchers_of(router.options.get("rule", "")) - _OPEN_MATCHERS:
        return True
    try:
        chain = list(islice(expand(routers.middlewares_of(router), routers.middlewares), MIDDLEWARES_MAX + 1))
    except Untranslatable:
        return True
    return len(chain) > MIDDLEWARES_MAX or not all(_is_open(kind, options) for kind, options in chain)


def _is_open(kind: str, options: Options) -> bool:
    return kind in _OPEN_MIDDLEWARES and not any(key.lower().startswith("allowedhosts") for key in options)
