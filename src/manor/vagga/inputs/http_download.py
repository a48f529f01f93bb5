"""Download one file over HTTP, with retries, safe resumption and basic authentication (RFC 9110)."""

from __future__ import annotations

import base64
import http.client
import os
import shutil
import ssl
import time
import urllib.error
import urllib.parse
import urllib.request
from email.message import Message
from email.utils import mktime_tz, parsedate_tz
from pathlib import Path
from typing import Final

from manor.vagga.errors import PreparationError
from manor.vagga.redaction import redact_urls
from manor.vagga.warm_start.runner import proxy_variables

RETRY_AFTER_MAX_S: Final = 300.0


def download(url: str, to: Path, *, certificates: str | None, attempts: int, timeout_s: float) -> None:
    """Fetch `url` into a new file, or raise PreparationError. `timeout_s` is the longest wait for a byte."""
    failure = f"cannot fetch {redact_urls(url)}"
    try:
        transfer = _Transfer(url, to, certificates, timeout_s)
    except ValueError:  # its message could quote part of a password
        raise PreparationError(f"{failure}: invalid host or port; percent-encode special characters") from None
    reason, delay_s = "", 0.0
    for attempt in range(1, attempts + 1):
        time.sleep(delay_s)
        delay_s = attempt
        try:
            transfer.attempt()
            return
        except urllib.error.HTTPError as error:
            reason = f"{error.code} {error.reason}"
            if error.code < 500 and error.code not in (408, 416, 429):
                suspect = "credentials" if error.code in (401, 403, 407) else "URL"
                raise PreparationError(f"{failure}: {reason}; check the {suspect}") from None
            if error.code == 416:
                transfer.validator = None
            delay_s = max(delay_s, _retry_after(error.headers))
            if delay_s > RETRY_AFTER_MAX_S:
                raise PreparationError(f"{failure}: {reason}; the server says to retry in {delay_s:.0f} s") from None
        except (OSError, http.client.HTTPException) as error:
            reason = str(getattr(error, "reason", error)) or type(error).__name__
    raise PreparationError(f"{failure}: {reason}, after {attempts} attempts; check the network or configure a mirror")


class _Transfer(urllib.request.BaseHandler):
    """One download across its attempts. `validator` identifies the version of the file received so far."""

    def __init__(self, url: str, to: Path, certificates: str | None, timeout_s: float) -> None:
        parts = urllib.parse.urlsplit(url)
        self.validator: str | None = None
        self._user_info, _, host = parts.netloc.rpartition("@")
        self._origin = (parts.scheme, parts.hostname, parts.port)
        self._url = urllib.parse.quote(parts._replace(netloc=host).geturl(), safe="%/:?#[]@!$&'()*+,;=")
        self._to = to
        self._timeout_s = timeout_s
        variables = proxy_variables(os.environ)
        proxies = {scheme: proxy for scheme in ("http", "https") if (proxy := variables.get(f"{scheme}_proxy"))}
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=certificates))
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler(proxies), tls, self)

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        """Add the credentials to each request, unless a redirect has left the original server."""
        parts = urllib.parse.urlsplit(request.full_url)
        if self._user_info and (parts.scheme, parts.hostname, parts.port) == self._origin:
            pair = urllib.parse.unquote_to_bytes(self._user_info if ":" in self._user_info else f"{self._user_info}:")
            request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(pair).decode()}")
        return request

    https_request = http_request

    def attempt(self) -> None:
        """Resume if the server can confirm that the file is unchanged; otherwise start over."""
        headers = {"User-Agent": "vagga", "Accept-Encoding": "identity"}
        offset = 0
        if self.validator is not None:
            offset = self._to.stat().st_size
            headers |= {"Range": f"bytes={offset}-", "If-Range": self.validator}
        with self._opener.open(urllib.request.Request(self._url, headers=headers), timeout=self._timeout_s) as response:
            size = response.headers.get("Content-Length", "")
            if resumed := response.status == 206:
                span, _, size = response.headers.get("Content-Range", "").partition("/")
                if _validator(response.headers) != self.validator or not span.startswith(f"bytes {offset}-"):
                    self.validator = None  # some servers ignore If-Range
                    raise http.client.HTTPException("the file changed during the download")
            with open(self._to, "ab" if resumed else "wb") as file:
                self.validator = _validator(response.headers)
                shutil.copyfileobj(response, file)
                if size.isdecimal() and file.tell() != int(size):
                    raise http.client.HTTPException(f"the connection closed after {file.tell()} of {size} bytes")


def _validator(headers: Message) -> str | None:
    """Return a strong validator: an ETag, or a modification time at least a second older than the response."""
    if tag := headers.get("ETag"):
        return None if tag.startswith("W/") else tag
    return headers["Last-Modified"] if 0 < _timestamp(headers, "Last-Modified") < _timestamp(headers, "Date") else None


def _retry_after(headers: Message) -> float:
    value = headers.get("Retry-After", "").strip()
    if value.isdecimal():
        return float(value)
    return _timestamp(headers, "Retry-After") - (_timestamp(headers, "Date") or time.time())


def _timestamp(headers: Message, name: str) -> float:
    try:
        return mktime_tz(parsed) if (parsed := parsedate_tz(headers.get(name))) else 0.0
    except (ValueError, OverflowError):
        return 0.0
