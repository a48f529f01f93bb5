"""What a visitor sees when no instance takes a request, from the ingress or at the end of a wait in the relay."""

from __future__ import annotations

from typing import Final

UNAVAILABLE_PAGE: Final = (
    "<!doctype html><meta name=viewport content='width=device-width'><title>Temporarily unavailable</title>"
    "<body style='font-family:sans-serif;text-align:center;margin-top:20vh'>"
    "<h1>Temporarily unavailable</h1><p>Please try again in a moment.</p>"
)
