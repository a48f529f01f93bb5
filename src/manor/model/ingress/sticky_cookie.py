"""The cookie that keeps a client on one instance, as a route's `sticky` describes it. No I/O."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Annotated, Literal

import msgspec

from manor.config.units import Parse, Range, parse_duration, parse_int


def _parse_seconds(text: str) -> int:
    """Parse a number of seconds. Stored schedules have that text, so it is no duration."""
    with contextlib.suppress(ValueError):
        return parse_int(text)
    remedy = "a whole number"
    with contextlib.suppress(ValueError):
        remedy = f"`{round(parse_duration(text))}`"
    raise ValueError(f"`max-age` is in seconds; write {remedy}")


class StickyCookie(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True, rename="kebab"
):
    """The name and the attributes of the cookie."""

    name: str | None = None  # None: one that is derived from the service's
    path: str = "/"
    domain: str | None = None
    max_age: Annotated[int, Parse(_parse_seconds), Range(0, 2**31 - 1)] = 0  # seconds; 0: until the browser closes
    same_site: Literal["lax", "strict", "none"] | None = None
    secure: bool = False
    http_only: bool = True

    @property
    def attributes(self) -> list[str]:
        """The attributes of `Set-Cookie`. Browsers drop `SameSite=None` without `Secure`."""
        attributes = [f"Path={self.path}"]
        if self.domain:
            attributes.append(f"Domain={self.domain}")
        if self.max_age:
            attributes.append(f"Max-Age={self.max_age}")
        if self.same_site:
            attributes.append(f"SameSite={self.same_site.capitalize()}")
        if self.secure or self.same_site == "none":
            attributes.append("Secure")
        if self.http_only:
            attributes.append("HttpOnly")
        return attributes

    def browser_objection(self, host: str) -> str | None:
        """Return why a browser would discard this cookie from `host`, which may be a wildcard, with a remedy."""
        name = (self.name or "").lower()
        if name.startswith("__host-") and (self.domain or self.path != "/"):
            return "its name's prefix forbids `domain` and `path`; remove them"
        if name.startswith(("__host-", "__secure-")) and "Secure" not in self.attributes:
            return "its name's prefix requires HTTPS; add `secure: true`"
        if self.domain and not f".{host}".lower().endswith(f".{self.domain.lower().removeprefix('.')}"):
            return f"`{host}` is not within `{self.domain}`; remove the cookie's `domain`"
        return None

    def __problems__(self) -> Iterator[tuple[tuple[str, ...], str]]:
        if self.name is not None and not re.fullmatch("[A-Za-z0-9_.-]{1,64}", self.name):
            yield ("name",), "invalid cookie name; write up to 64 letters, digits and `_.-`"
        if not re.fullmatch("/[A-Za-z0-9._~@:+=/-]{0,200}", self.path):
            yield ("path",), "invalid cookie path; write one such as `/app`"
        if self.domain is not None and not re.fullmatch("[A-Za-z0-9.-]{1,253}", self.domain):
            yield ("domain",), "invalid cookie domain; write one such as `example.com`"
