"""Check a service's keys against the table in `keys.py`, and warn about unwise uses."""

from __future__ import annotations

import re
from typing import Any, Final

from manor.deploy.compose.extension import ServiceExtension, keys_of
from manor.deploy.compose.keys import KEYS, Treatment, keys_treated
from manor.deploy.compose.network_mode import check_network_mode
from manor.deploy.compose.parser.interpolation import PASSWORD_NAME
from manor.deploy.compose.parser.readers import suggest
from manor.deploy.compose.privileges import NO_NEW_PRIVILEGES
from manor.deploy.compose.service import KeyPath, Service
from manor.model.project_section import DATA, FILES

SUPPORTED: Final = frozenset(keys_treated(Treatment.SUPPORTED, Treatment.CLUSTER_ONLY))
HARMLESS: Final = frozenset(keys_treated(Treatment.HARMLESS))
WARNED: Final = keys_treated(Treatment.WARNED)
HAZARDS: Final = keys_treated(Treatment.HAZARD)
REMEDIES: Final = keys_treated(Treatment.REFUSED)
EXTENSIONS: Final = keys_of(ServiceExtension)

_ALREADY_SO: Final = {
    "ipc": ("private", "shareable"),
    "cgroup": ("private",),
    "runtime": ("runc", "crun"),
    "isolation": ("default",),
    "deploy.endpoint_mode": ("vip",),
    "logging.driver": ("json-file", "local", "journald", "none"),
    "build.network": ("default",),
}
_HARMLESS_SECURITY_OPTION: Final = re.compile("label[:=]disable|apparmor[:=]unconfined")
_SECTIONS: Final = {
    key.rsplit(".", depth)[0] for key in KEYS.keys() - HARMLESS for depth in range(1, key.count(".") + 1)
}


def check_keys(service: Service, section: KeyPath = ()) -> None:
    """Report each key that would otherwise be dropped."""
    if not section:
        check_network_mode(service)
    values = service.get(".".join(map(str, section))) if section else service.data
    for name, value in values.items():
        path = (*section, name)
        key = ".".join(map(str, path))
        is_set = value or (value == 0 and key == "mem_swappiness")
        if not is_set or name.startswith("x-") or _is_default(key, value):
            continue
        if key in _SECTIONS:
            check_keys(service, path)
        elif (key if key in KEYS else ".".join(map(str, section))) in SUPPORTED | HARMLESS:
            continue
        elif name == "labels" and (hosts := re.findall(r"Host\(`([^`]+)`", " ".join(value.values()))):
            domains = ", ".join(dict.fromkeys(hosts))
            service.warn(path, f"Traefik's labels have no effect; write `x-manor: {{ domains: [{domains}] }}`")
        elif remark := _explain_harmless_value(key, value):
            service.warn(path, f"`{key}` is ignored; {remark}")
        elif key in HAZARDS:
            service.hazard(path, f"`{key}` is ignored", HAZARDS[key])
        elif key in WARNED:
            service.warn(path, f"`{key}` is ignored; {WARNED[key]}")
        else:
            service.error(path, f"`{key}` is not supported; {REMEDIES.get(key, 'remove it')}")


def _explain_harmless_value(key: str, value: Any) -> str | None:
    """Explain a value that only lifts a restriction. If the service needs that, it fails visibly."""
    if key == "security_opt" and all(option.endswith("unconfined") or _is_default(key, [option]) for option in value):
        return "the sandbox's seccomp filter and masked paths apply"
    if key == "build.network" and value == "host":
        return "Docker builds in its default network, and `--builder buildah` in this machine's"
    return None


def _is_default(key: str, value: Any) -> bool:
    if key == "security_opt":
        return all(
            NO_NEW_PRIVILEGES.fullmatch(option) or _HARMLESS_SECURITY_OPTION.fullmatch(option) for option in value
        )
    return value in _ALREADY_SO.get(key, ())


def check_usage(service: Service) -> None:
    """Check `x-manor`, and warn about what works but is probably not wanted on a cluster."""
    if not isinstance(service.data.get("x-manor") or {}, dict):
        service.error(("x-manor",), "`x-manor` must be a mapping; write `x-manor: { domains: [example.com] }`")
    for key in service.extension:
        if key == "update":
            service.error(("x-manor", key), "a project is updated as a whole; move `update` to a top-level `x-manor`")
        elif key in (FILES, DATA):
            service.error(
                ("x-manor", key), f"a path is the same for all services; move `{key}` to a top-level `x-manor`"
            )
        elif key not in EXTENSIONS:
            service.error(("x-manor", key), f"unknown key `{key}`; {suggest(key, EXTENSIONS)}")
    for index, mount in enumerate(service.data.get("volumes") or ()):
        if mount.get("bind", {}).get("recursive", "enabled") != "enabled":
            remedy = "remove it, and mount a directory that has no other file system below it"
            service.hazard(("volumes", index, "bind", "recursive"), "`recursive` is ignored", remedy)
    for name, value in service.spec.variables.items():
        if PASSWORD_NAME.search(name) and getattr(value, "literal", False) and value[3:]:
            remedy = service.project.advise_setting(name)
            service.warn(("environment", name), f"a password is in this file; write `${{{name}}}` and {remedy}")
    has_own_tls = any(port.published == "443" for one in service.project.spec.services.values() for port in one.ports)
    if re.search("certbot|acme-companion", service.spec.image) and not has_own_tls:
        remedy = "remove this service, and give the web service `x-manor: { domains: [NAME] }`"
        service.warn(("image",), f"manor can obtain certificates itself; {remedy}")
