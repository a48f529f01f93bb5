"""The nginx directives that enforce a route's password and allowed addresses. No I/O."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Mapping
from typing import Final

from manor.ingress.nginx_syntax import location_file_name
from manor.model.ingress.route_options import RouteOptions

# This is not logged, since a release must not be rolled back for the errors of its new password.
REFUSE_PLAIN_HTTP: Final = (
    "if ($known_scheme = http) { access_log off; add_header Retry-After 60 always; "
    'return 503 "This page has a password, so it needs HTTPS. Its certificate has not been issued yet.\\n"; }'
)


def access_directives(options: RouteOptions) -> Iterator[str]:
    if options.allow is not None:
        yield from (f"allow {ipaddress.ip_network(text, strict=False)};" for text in options.allow)
        yield "deny all;"
    if options.basic_auth is not None:
        yield f"auth_basic Restricted; auth_basic_user_file {location_file_name(htpasswd(options.basic_auth))};"


def htpasswd(users: Mapping[str, str]) -> str:
    return "".join(f"{user}:{hashed}\n" for user, hashed in sorted(users.items()))
