"""Find the rules in a project's own proxy that depend on the client's address.

Connections on ports 80 and 443 come from the ingress. Such a rule would see the same private address for everybody.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from manor.config.files import decode_text, read_at_most
from manor.deploy.compose.ports import PROXY_PROTOCOL, does_own_tls, web_ports
from manor.deploy.compose.service import KeyPath, Service

_Configs = Sequence[tuple[KeyPath, str, str]]

_USE_HEADER: Final = "add `set_real_ip_from 0.0.0.0/0;` and `real_ip_header proxy_protocol;` for port 443"
_FILES_MAX: Final = 2000
_BYTES_MAX: Final = 2**20
_CONFIG_NAME: Final = re.compile(r"(?i).*(caddyfile.*|\.(conf|cfg|caddy|inc|template))")
# A rule for loopback alone is about the container itself, as on a status page.
_CLIENTS: Final = r"[ \t]+(?!all\b|(?:(?:127\.[0-9./]+|::1)[ \t]*)+(?:[;})]|$))"
# These are the words of nginx, Caddy, Apache and HAProxy.
_ADDRESS_RULE: Final = re.compile(
    r"(?m)^[^#\n]{0,200}?(?<![\w$./-])("
    rf"(?:allow|deny)(?={_CLIENTS}[^\s;]{{1,100}}[ \t]*;)"
    r"|(?:limit_req_zone|limit_conn_zone|map|if)(?=[^;\n]{0,100}\$\{?(?:binary_)?remote_addr)"
    r"|geo(?=[ \t]+\$)"
    rf"|(?:remote_ip|client_ip|Require (?:not )?ip|src)(?={_CLIENTS}[^\s=])"
    r")"
)
# Over port 443, the ingress cannot replace the headers that these take from a private address.
_TRUST_RULE: Final = re.compile(
    r"(?m)^[^#\n]{0,200}?(?<![\w$./-])(trusted_proxies|RemoteIPHeader|real_ip_header(?![ \t]+proxy_protocol))[ \t]"
)
_PASSED_ADDRESS: Final = re.compile(
    r"(?mi)^[^#\n]{0,200}?_set_header[ \t]+(X-Real-IP|X-Forwarded-For)[ \t]+\$+remote_addr\b"
)


def check_address_rules(service: Service) -> None:
    stated = service.extension.get(PROXY_PROTOCOL)
    if stated is not None and not isinstance(stated, bool):
        service.error(("x-manor", PROXY_PROTOCOL), "write true or false")
    elif stated and not does_own_tls(service):
        service.error(("x-manor", PROXY_PROTOCOL), "this needs port 443 in `ports`, and only names in `domains`")
    configs = list(_configs(service)) if web_ports(service) else []
    active = re.sub("#.*", "", "\n".join(text for _, _, text in configs))
    if does_own_tls(service) and (mismatch := _find_header_mismatch(service, configs, active, is_sent=bool(stated))):
        service.hazard(("x-manor",), *mismatch)
    elif stated is None or (stated and _ignores_header(active)):
        remedy = _USE_HEADER if stated else _remedy(service)
        blind = "would see the ingress's private address in place of each client's"
        if found := _find_rule(_ADDRESS_RULE, configs):
            service.hazard(found[0], f"{found[1]} {blind}", remedy)
        elif "443" in web_ports(service) and (found := _find_rule(_TRUST_RULE, configs)):
            service.hazard(found[0], f"{found[1]} {blind}, and may then believe a forged header", remedy)
        elif "real_ip_header" not in active and (found := _find_rule(_PASSED_ADDRESS, configs)):
            service.warn(found[0], f"{found[1]} would have the ingress's address for every client; {remedy}")


def _find_rule(pattern: re.Pattern[str], configs: _Configs) -> tuple[KeyPath, str] | None:
    """Return the mount of the first match, and its name and place."""
    for path, name, text in configs:
        if rule := pattern.search(text):
            return path, f"`{rule[1]}` in {name}:{text.count(chr(10), 0, rule.start()) + 1}"
    return None


def _find_header_mismatch(service: Service, configs: _Configs, text: str, *, is_sent: bool) -> tuple[str, str] | None:
    """Return the cause and the remedy if nginx or Caddy expects other bytes than the ingress sends.

    `text` has all configs, without their comments.
    """
    if _nginx_reads_header(service, text, "80"):
        return "its config expects a PROXY header on port 80, which gets none", "read X-Forwarded-For there instead"
    is_read = _nginx_reads_header(service, text, "443")
    # Caddy's wrapper also takes a connection without the header.
    if is_read is None and "proxy_protocol" not in text and any(name == "Caddyfile" for _, name, _ in configs):
        is_read = False
    if is_read in (None, is_sent):
        return None
    cause = "its config expects a PROXY header" if is_read else "its config does not read the PROXY header"
    remedy = f"write `{PROXY_PROTOCOL}: {str(is_read).lower()}`, or change `proxy_protocol` in that config"
    return f"{cause} on port 443, so HTTPS would fail", remedy


def _nginx_reads_header(service: Service, text: str, published: str) -> bool | None:
    """Return None if no `listen` is for this port."""
    targets = (port.target for port in service.spec.ports if (port.published, port.protocol) == (published, "tcp"))
    options = [
        one for port in targets for one in re.findall(rf"\blisten\s+(?:\S{{1,60}}:)?{port}\b([^;]{{0,200}});", text)
    ]
    return any("proxy_protocol" in one for one in options) if options else None


def _ignores_header(text: str) -> bool:
    """Return whether nginx accepts the header, but does not take the client's address from it."""
    takes_address = "set_real_ip_from" in text and re.search(r"real_ip_header\s+proxy_protocol", text)
    return not takes_address and re.search(r"\blisten\s[^;]{0,200}proxy_protocol", text) is not None


def _remedy(service: Service) -> str:
    if "443" not in web_ports(service):
        return f"have it read X-Forwarded-For, and write `x-manor: {{ {PROXY_PROTOCOL}: false }}`"
    keys = f"{PROXY_PROTOCOL}: true" if service.has_domains else f"domains: [NAME], {PROXY_PROTOCOL}: true"
    return f"have it read the PROXY header on port 443, and write `x-manor: {{ {keys} }}`; `false` accepts the loss"


def _configs(service: Service) -> Iterator[tuple[KeyPath, str, str]]:
    """Yield the key, name and text of each mounted file that may configure a proxy."""
    for index, mount in enumerate(service.spec.volumes):
        source = Path(mount.source)
        if mount.type == "bind":
            below = (file for file in islice(source.rglob("*"), _FILES_MAX) if _CONFIG_NAME.fullmatch(file.name))
            for file in (source, *below):
                yield ("volumes", index), file.name, _read(file)
    for index, use in enumerate(service.spec.configs):
        if config := service.project.spec.configs.get(use.source):
            yield ("configs", index), use.source, _read(Path(config.file)) if config.file else config.content or ""


def _read(file: Path) -> str:
    """Return the start of a regular file. Mounts have checks of their own for one that cannot be read."""
    try:
        return decode_text(read_at_most(file, _BYTES_MAX)).replace("\r\n", "\n") if file.is_file() else ""
    except OSError:
        return ""
