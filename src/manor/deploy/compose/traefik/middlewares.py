"""Translate Traefik's middlewares into the options of a route."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from manor.deploy.compose.parser.model import Data
from manor.deploy.compose.traefik.rules import Match, Untranslatable

Options = Mapping[str, str]  # the rest of a label's name, as it was written -> its value

WITHOUT_EFFECT_ON_ACCESS: Final = ("retry", "circuitbreaker", "errors", "contenttype")
_HEADERS: Final = {
    "contentsecuritypolicy": "Content-Security-Policy",
    "contentsecuritypolicyreportonly": "Content-Security-Policy-Report-Only",
    "custombrowserxssvalue": "X-XSS-Protection",
    "customframeoptionsvalue": "X-Frame-Options",
    "featurepolicy": "Feature-Policy",
    "permissionspolicy": "Permissions-Policy",
    "referrerpolicy": "Referrer-Policy",
}
_SWITCHED_HEADERS: Final = {
    "browserxssfilter": ("X-XSS-Protection", "1; mode=block"),
    "contenttypenosniff": ("X-Content-Type-Options", "nosniff"),
    "framedeny": ("X-Frame-Options", "DENY"),
}
# A literal scheme and host, perhaps with optional parts, and then the rest of the URL.
_HOST_REDIRECT: Final = re.compile(
    r"\^?https?\??:\\?/\\?/(\((\?:)?www\\?\.\)\??)?([\w.-]|\\[.-]){0,300}(\\?/)?\(\.[*+]\)\$?"
)


def is_true(text: str | None) -> bool:
    return (text or "").lower() in ("true", "t", "1")


def items(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def expand(names: str, defined: Mapping[str, Options], depth: int = 0) -> Iterator[tuple[str, Options]]:
    """Yield the kind and options of each middleware, with chains resolved. Raises Untranslatable."""
    for name in items(names):
        labels = defined.get(re.sub("@(docker|swarm)$", "", name).lower())
        if labels is None or depth > 4:
            raise Untranslatable(
                f"the middleware `{name[:60]}` may restrict access, and no label of this project defines it, "
                "or its chain is too deep; define it in a label, or remove it"
            )
        kinds: dict[str, dict[str, str]] = {}
        for key, value in labels.items():
            kind, _, option = key.partition(".")
            kinds.setdefault(kind.lower(), {})[option] = value
        for kind, options in kinds.items():
            if kind == "chain":
                yield from expand(",".join(options.values()), defined, depth + 1)
            else:
                yield kind, options


def apply(kind: str, written: Options, match: Match, route: Data, warn: Callable[[str], None]) -> None:
    """Add a middleware to an entry of `x-manor.routes`. Raises Untranslatable."""
    options = {key.lower(): value for key, value in written.items()}
    if kind == "headers":
        route["headers"] = _headers(written, options, warn) | route.get("headers", {})
    elif kind == "basicauth" and "basic-auth" not in route:
        _refuse_others(kind, options, "users", "realm", "removeheader")
        users = dict(item.partition(":")[::2] for item in items(options.get("users", "")))
        if not all(re.match(r"\$\w+\$.+\$|\{SHA\}", hashed) for hashed in users.values()):
            raise Untranslatable("`basicauth.users` has no valid hash; write each `$` of it as `$$`")
        route |= {"basic-auth": users, "forward-credentials": not is_true(options.get("removeheader"))}
    elif kind in ("ipallowlist", "ipwhitelist") and "allow" not in route:
        _refuse_others(kind, options, "sourcerange")
        route["allow"] = items(options.get("sourcerange", ""))
    elif kind == "stripprefix" and "strip-path" not in route:
        _refuse_others(kind, options, "prefixes", "forceslash")
        _strip(items(options.get("prefixes", "")), match, route)
    elif kind == "buffering":
        route["max-body-size"] = options.get("maxrequestbodybytes", "0")
    elif kind == "compress":
        if is_true(options.get("", "true")):
            route["compress"] = True
        for option in filter(None, written):
            warn(f"`compress.{option}` is ignored; text of 1 KiB or more gets gzip, except event streams")
    elif kind == "redirectregex":
        _redirect(options, match, route)
    elif kind in WITHOUT_EFFECT_ON_ACCESS:
        warn(f"the `{kind}` middleware is ignored; if it is needed, do this in the application")
    elif kind != "redirectscheme" or options.get("scheme") != "https":  # the ingress redirects by itself
        raise Untranslatable(f"cannot translate this `{kind}` middleware; do this in the application, and remove it")


def _refuse_others(kind: str, options: Options, *known: str) -> None:
    for option in sorted(options.keys() - set(known)):
        raise Untranslatable(f"cannot translate `{kind}.{option}`; use only `{'`, `'.join(known)}`")


def _strip(prefixes: list[str], match: Match, route: Data) -> None:
    reachable = [prefix for prefix in prefixes if prefix.startswith(match.path) or match.path.startswith(prefix)]
    if reachable and reachable[0].rstrip("/") != match.path.rstrip("/"):
        raise Untranslatable("`stripprefix` can only strip the rule's whole path; give both the same prefix")
    if reachable:
        route["strip-path"] = True


def _redirect(options: Options, match: Match, route: Data) -> None:
    """Add a `redirectregex` middleware to a route.

    Only a redirect to another host that keeps the path and the query is exact.
    """
    regex = options.get("regex", "")
    replacement = options.get("replacement", "")
    inexact = Untranslatable("`redirectregex` must change only the host; write `redirect` in `x-manor.routes`")
    if not _HOST_REDIRECT.fullmatch(regex):
        raise inexact
    url_match = re.match(regex, f"https://{match.host}/\0")
    if url_match is None:
        return
    groups = {str(number): text for number, text in enumerate(url_match.groups(""), 1)}
    target = re.sub(r"\$\{?(\w+)\}?", lambda reference: groups.get(reference[1], ""), replacement)
    if not target.endswith("/\0") or route.get("strip-path"):
        raise inexact
    if target != url_match.string:
        status = 308 if is_true(options.get("permanent")) else 307  # Traefik's, except for GET: 301 and 302
        route |= {"redirect": target[:-2], "redirect-status": status}


def _headers(written: Options, options: Options, warn: Callable[[str], None]) -> dict[str, str]:
    headers = dict(header for key, header in _SWITCHED_HEADERS.items() if is_true(options.get(key)))
    if options.get("stsseconds", "0") != "0":
        flags = "; includeSubDomains" * is_true(options.get("stsincludesubdomains"))
        flags += "; preload" * is_true(options.get("stspreload"))
        headers["Strict-Transport-Security"] = f"max-age={options['stsseconds']}{flags}"
    for key, value in written.items():
        option = key.partition(".")[0].lower()
        name = key.partition(".")[2]
        if option in _HEADERS:
            headers[_HEADERS[option]] = value
        elif option == "customresponseheaders" and name.lower() != "server":
            headers[name] = value
        elif option.startswith(("addvary", "customresponseheaders")):
            warn(f"`headers.{key}` is ignored; set this header in the application")
        elif option not in _SWITCHED_HEADERS and not re.match("sts|ssl|forcests|.*x-forwarded-proto$", key.lower()):
            raise Untranslatable(f"cannot translate `headers.{key}`; do this in the application, and remove it")
    return headers
