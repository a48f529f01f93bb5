"""Translate the labels `loadbalancer.sticky…` of a Traefik service into a route's `sticky`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from manor.deploy.compose.parser.model import Data
from manor.deploy.compose.traefik.middlewares import is_true

_SWITCHES: Final = ("loadbalancer.sticky", "loadbalancer.sticky.cookie")
_COOKIE: Final = "loadbalancer.sticky.cookie."


def sticky_option(labels: Mapping[str, str], warn: Callable[[str], None]) -> Data | bool:
    """Return the option. `labels` are in lower case; as in Traefik, an attribute or an empty switch turns it on."""
    attributes = {key: value for key, value in labels.items() if key.startswith("loadbalancer.sticky.")}
    attributes.pop(_SWITCHES[1], None)
    switches = [is_true(labels[key] or "true") for key in _SWITCHES if key in labels]
    if not all(switches) or not (switches or attributes):
        return False
    cookie: Data = {}
    for key, value in attributes.items():
        match key.removeprefix(_COOKIE):
            case _ if not value:
                pass
            case "name" | "path" | "domain" as option:
                cookie[option] = value
            case "maxage":
                cookie["max-age"] = value
            case "samesite":
                cookie["same-site"] = value.lower()
            case "secure":
                cookie["secure"] = is_true(value)
            case "httponly":
                cookie["http-only"] = is_true(value)
            case _:
                warn(f"`{key}` is ignored; remove it")
    return cookie or True
