"""Pieces of nginx.conf that several kinds of block share."""

from __future__ import annotations

import hashlib
from typing import Final

# Without this, each refusal of a free virtual IP would be logged.
QUIET: Final = "error_log stderr crit;"
# nginx adds text/html. Event streams and gRPC are left out, and so are formats that are compressed already.
FILE_PREFIX: Final = "location-"
GZIP: Final = (
    "gzip on; gzip_vary on; gzip_proxied any; gzip_min_length 1024; gzip_comp_level 4; gzip_types "
    "text/plain text/css text/csv text/javascript text/markdown text/xml image/svg+xml font/otf font/ttf "
    "application/javascript application/x-javascript application/wasm application/json application/ld+json "
    "application/manifest+json application/problem+json application/vnd.api+json application/xml "
    "application/atom+xml application/rss+xml application/xhtml+xml;"
)


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def jump_if(condition: str, unused_status: int, location: str) -> str:
    """Return what hands a request without a body over to a named location, which has to repeat the access checks.

    Unlike a rewrite, a jump through `error_page` leaves the request as it is.
    """
    return f"error_page {unused_status} = {location}; if ({condition}) {{ return {unused_status}; }}"


def location_file_name(text: str) -> str:
    """Name a file by its content, so that a new password or page changes the configuration."""
    return FILE_PREFIX + hashlib.sha256(text.encode()).hexdigest()
