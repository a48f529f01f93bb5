"""Format a project as `docker compose config --format json` does, but with its `x-manor` settings."""

from __future__ import annotations

import json
from typing import Any, Final

from manor.deploy.compose.parser.model import Bytes, FileMode, Project, Seconds, UserMap

# Docker Compose omits false, zero and empty values, except those of these keys.
_ZERO_IS_SHOWN: Final = frozenset(
    {"attach", "command", "create_host_path", "enable_ipv4", "enable_ipv6", "entrypoint", "init", "max_attempts",
     "parallelism", "replicas", "required", "retries", "scale", "services"}
)  # fmt: skip


def format_config(project: Project) -> str:
    """Return the project as JSON.

    Every `$` is doubled, so that the output is itself a Compose file with the same meaning.
    """
    document = _plain(project.data) | {"name": project.name}
    document |= {key: value for key, value in project.data.items() if key.startswith("x-")}
    for network in document.get("networks", {}).values():
        network.setdefault("ipam", {})
    for service in document["services"].values():
        service.setdefault("command", None)
        service.setdefault("entrypoint", None)
        service.get("extra_hosts", []).sort()
        if "deploy" in service:
            service["deploy"] = {"resources": {}, "placement": {}} | service["deploy"]
    return json.dumps(document, indent=2, sort_keys=True, ensure_ascii=False).replace("$", "$$")


def _plain(value: Any) -> Any:
    match value:
        case UserMap():
            return {key: _plain(inner) for key, inner in value.items()}
        case dict():
            return {key: _plain(inner) for key, inner in value.items() if _is_shown(key, inner)}
        case list():
            return [_plain(item) for item in value]
        case Bytes():
            return str(value)
        case FileMode():
            return f"0{value:o}"
        case Seconds():
            return _go_duration(value)
        case float() if value.is_integer():
            return int(value)
    return value


def _is_shown(key: str, value: Any) -> bool:
    if key == "x-manor":
        return True
    if key.startswith("x-") or (key == "create_host_path" and value):
        return False
    return bool(value) or key in _ZERO_IS_SHOWN or type(value) in (dict, Seconds)


def _go_duration(seconds: float) -> str:
    """Format a duration as Go's `time.Duration` does: `500ms`, `1m30s`, `1h0m0s`."""
    if 0 < seconds < 1:
        unit, scale = ("ms", 1e3) if seconds >= 1e-3 else ("µs", 1e6) if seconds >= 1e-6 else ("ns", 1e9)
        return f"{seconds * scale:.9g}{unit}"
    hours, minutes = divmod(int(seconds // 60), 60)
    rest = f"{seconds % 60:.9g}s"
    if hours:
        return f"{hours}h{minutes}m{rest}"
    return f"{minutes}m{rest}" if minutes else rest
