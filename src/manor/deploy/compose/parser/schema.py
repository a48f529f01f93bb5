"""Every key of the Compose specification, with the reader that brings it into its long form.

Being listed here only means that a key is valid Compose. Keys that manor has no use for are read without a schema.
"""

from __future__ import annotations

import posixpath
import re
from typing import Any, Final

from manor.config.nodes import Node
from manor.deploy.compose.parser import short_syntax
from manor.deploy.compose.parser.model import Data, Located, UserMap, located
from manor.deploy.compose.parser.readers import (
    INVALID,
    Reader,
    Scope,
    anything,
    assignments,
    converted,
    fields,
    is_null,
    list_of,
    list_or,
    mapping_of,
    nullable,
    one_of,
    one_or_list,
    path,
    short_or,
    string,
    text,
)

BOOLEAN: Final = converted(text, short_syntax.parse_boolean)
INTEGER: Final = converted(text, short_syntax.parse_integer)
NUMBER: Final = converted(text, short_syntax.parse_number)
BYTES: Final = converted(text, short_syntax.parse_bytes)
DURATION: Final = converted(text, short_syntax.parse_duration)
MODE: Final = converted(text, short_syntax.parse_mode)
STRINGS: Final = list_of(string)
LABELS: Final = assignments("")
VARIABLES: Final = assignments(None)


def _command(node: Node, scope: Scope) -> list[str]:
    command = string(node, scope)
    words, dropped = short_syntax.parse_command(command)
    scope.budget.spend(node.at, values=len(words))
    if any("\xa0" in word for word in words):
        scope.diagnostics.warn(node.at, "a no-break space (U+00A0) does not separate words; use an ordinary space")
    if dropped.strip(";"):
        cause = "no shell runs this command, so it ends at the first `;`, `&`, `|`, `<` or `>`"
        scope.diagnostics.warn(node.at, f"{cause}; write `sh -c '…'`, or quote that character")
    return [located(word, node.at, literal=command.literal, written=command.written) for word in words]


COMMAND: Final = nullable(short_or(_command, STRINGS))


def _short_for(key: str, readers: dict[str, Reader], *, required: bool = True) -> Reader:
    """Return a reader for a mapping, or just the value of its main key."""
    return short_or(converted(readers[key], lambda value: {key: value}), fields(readers, required=key * required))


def _names_or(default: Data | None, long: Reader) -> Reader:
    """Return a reader for a mapping, or a list of its keys."""
    return list_or(converted(STRINGS, lambda names: UserMap.fromkeys(names, default)), mapping_of(long))


def _context(node: Node, scope: Scope) -> str:
    value = string(node, scope)
    return value if re.match(r"[a-z-]+://|git@|github\.com/", value) else path(node, scope)


def _mount(node: Node, scope: Scope) -> Any:
    mount = _MOUNT(node, scope)
    if mount is not INVALID and mount["type"] == "bind":
        if not isinstance(mount.get("source"), str):
            raise ValueError("a bind mount needs a `source`; add it")
        mount["x-written"] = mount["source"]
        mount["source"] = scope.absolute(mount["source"])
        scope.budget.spend(node.at, characters=len(mount["source"]))
    return mount


def _ports(node: Node, scope: Scope) -> list[Data]:
    ports = short_syntax.parse_ports(text(node, scope))
    scope.budget.spend(node.at, values=sum(map(len, ports)))
    return ports


def _host_entry(entry: Located) -> str:
    host, _, address = entry.partition("=" if "=" in entry else ":")
    if not host or not address:
        raise ValueError("not a host entry; write `NAME=ADDRESS`")
    return located(f"{host}={address.strip('[]')}", entry.at)


def _host_entries(hosts: Data) -> list[str]:
    listed = ((host, addresses) for host, addresses in hosts.items() if isinstance(addresses, list))
    return [located(f"{host}={address.strip('[]')}", address.at) for host, addresses in listed for address in addresses]


def _test(words: list[str]) -> list[str]:
    if words and words[0] not in ("CMD", "CMD-SHELL", "NONE"):
        raise ValueError("a health check list must start with `CMD`, `CMD-SHELL` or `NONE`; put `CMD` in front")
    return words


def _or_empty(reader: Reader) -> Reader:
    """Return a reader for a mapping that may also be written as nothing."""
    return lambda node, scope: {} if is_null(node) else reader(node, scope)


def _resources(readers: dict[str, Reader]) -> Reader:
    """Return a reader for a top-level section, whose entries may be empty."""
    external = short_or(BOOLEAN, fields({"name": string}))
    shared = {"name driver": string, "driver_opts": mapping_of(text), "labels": LABELS, "external": external}
    return mapping_of(_or_empty(fields(shared | readers)))


_MOUNT: Final = short_or(
    converted(string, short_syntax.parse_mount),
    fields(
        {
            "type": one_of("bind", "volume", "tmpfs", "cluster", "npipe", "image"),
            "source consistency": string,
            "target": converted(string, posixpath.normpath),
            "read_only": BOOLEAN,
            "bind": fields({"propagation recursive selinux": string, "create_host_path": BOOLEAN}),
            "volume": fields({"nocopy": BOOLEAN, "subpath": string, "labels": LABELS}),
            "tmpfs": fields({"size": BYTES, "mode": converted(MODE, int)}),
            "image": fields({"subpath": string}),
        },
        required="type target",
    ),
)
_PORT: Final = short_or(
    _ports,
    fields(
        {
            "target": INTEGER,
            "published name mode protocol app_protocol": text,
            "host_ip": converted(text, short_syntax.parse_address),
        },
        required="target",
    ),
)
_HOSTS: Final = list_or(
    list_of(converted(string, _host_entry)), converted(mapping_of(one_or_list(string)), _host_entries)
)
_FILES: Final = list_of(_short_for("source", {"source": string, "target uid gid": text, "mode": MODE}))
_ULIMITS: Final = mapping_of(short_or(INTEGER, fields({"soft hard": INTEGER}, required="soft hard")))
_BUILD: Final = _short_for(
    "context",
    {
        "context": _context,
        "dockerfile dockerfile_inline target network isolation": string,
        "args": VARIABLES,
        "labels additional_contexts": LABELS,
        "cache_from cache_to entitlements platforms tags no_cache_filter": STRINGS,
        "no_cache pull privileged": BOOLEAN,
        "shm_size": BYTES,
        "extra_hosts": _HOSTS,
        "secrets": _FILES,
        "ulimits": _ULIMITS,
        "ssh provenance sbom": anything,
    },
    required=False,
)
_UPDATE: Final = fields(
    {
        "parallelism": INTEGER,
        "delay monitor": DURATION,
        "failure_action": string,
        "max_failure_ratio": NUMBER,
        "order": one_of("start-first", "stop-first"),
    }
)
_DEVICE_REQUEST: Final = fields(
    {
        "capabilities device_ids": STRINGS,
        "driver": string,
        "count": converted(text, lambda count: -1 if count == "all" else short_syntax.parse_integer(count)),
        "options": LABELS,
    }
)
_AMOUNTS: Final = {"cpus": NUMBER, "memory": converted(string, short_syntax.parse_bytes)}
_DEPLOY: Final = fields(
    {
        "mode endpoint_mode": string,
        "replicas": INTEGER,
        "labels": LABELS,
        "update_config rollback_config": _UPDATE,
        "resources": fields(
            {
                "limits": fields(_AMOUNTS | {"pids": INTEGER}),
                "reservations": fields(_AMOUNTS | {"devices": list_of(_DEVICE_REQUEST), "generic_resources": anything}),
            }
        ),
        "restart_policy": fields({"condition": string, "delay window": DURATION, "max_attempts": INTEGER}),
        "placement": fields(
            {
                "constraints": STRINGS,
                "preferences": list_of(fields({"spread": string})),
                "max_replicas_per_node": INTEGER,
            }
        ),
    }
)
_DEPENDENCY: Final = fields(
    {
        "condition": one_of("service_started", "service_healthy", "service_completed_successfully"),
        "restart required": BOOLEAN,
    },
    required="condition",
)
_ATTACHMENT: Final = fields(
    {
        "aliases link_local_ips": STRINGS,
        "ipv4_address ipv6_address mac_address interface_name": string,
        "priority gw_priority": INTEGER,
        "driver_opts": mapping_of(text),
    }
)
_HEALTHCHECK: Final = fields(
    {
        "test": short_or(converted(string, lambda script: ["CMD-SHELL", script]), converted(STRINGS, _test)),
        "interval timeout start_period start_interval": DURATION,
        "retries": INTEGER,
        "disable": BOOLEAN,
    }
)
_HOOK: Final = fields({"command": COMMAND, "user working_dir": text, "privileged": BOOLEAN, "environment": VARIABLES})

SERVICE: Final = fields(
    {
        "image container_name hostname domainname working_dir stop_signal restart platform pull_policy": string,
        "network_mode mac_address ipc uts userns_mode cgroup cgroup_parent isolation runtime": string,
        "user cpuset pull_refresh_after": text,
        "pid": nullable(string),
        "attach init privileged read_only stdin_open tty oom_kill_disable use_api_socket": BOOLEAN,
        "scale pids_limit oom_score_adj cpu_count cpu_percent cpu_shares cpu_quota cpu_period": INTEGER,
        "cpus": NUMBER,
        "mem_limit mem_reservation mem_swappiness memswap_limit shm_size": BYTES,
        "stop_grace_period": DURATION,
        "cap_add cap_drop security_opt links external_links volumes_from profiles dns_opt device_cgroup_rules": STRINGS,
        "expose group_add": list_of(text),
        "dns dns_search tmpfs": one_or_list(string),
        "command entrypoint": COMMAND,
        "environment": VARIABLES,
        "env_file": one_or_list(_short_for("path", {"path": path, "required": BOOLEAN, "format": one_of("raw")})),
        "labels annotations sysctls storage_opt": LABELS,
        "label_file": one_or_list(path),
        "build": _BUILD,
        "deploy": nullable(_DEPLOY),
        "depends_on": _names_or({"condition": "service_started"}, _DEPENDENCY),
        "networks": _names_or(None, nullable(_ATTACHMENT)),
        "ports": list_of(_PORT, flatten=True),
        "volumes": list_of(_mount),
        "secrets configs": _FILES,
        "devices": list_of(
            short_or(converted(string, short_syntax.parse_device), fields({"source target permissions": string}))
        ),
        "gpus": short_or(converted(one_of("all"), lambda _: [{"count": -1}]), list_of(_DEVICE_REQUEST)),
        "extends": _short_for("service", {"service": string, "file": path}),
        "extra_hosts": _HOSTS,
        "healthcheck": _HEALTHCHECK,
        "logging": fields({"driver": string, "options": LABELS}),
        "ulimits": _ULIMITS,
        "post_start pre_stop": list_of(_HOOK),
        "blkio_config cpu_rt_period cpu_rt_runtime credential_spec develop models provider pre_start": anything,
    }
)
FILE: Final = fields(
    {
        "name version": text,
        "include": list_of(
            _short_for("path", {"path": one_or_list(path), "env_file": one_or_list(path), "project_directory": path})
        ),
        "services": mapping_of(_or_empty(SERVICE), are_services=True),
        "networks": _resources({"attachable internal enable_ipv4 enable_ipv6": BOOLEAN, "ipam": anything}),
        "volumes": _resources({}),
        "secrets": _resources({"file": path, "environment template_driver": string}),
        "configs": _resources({"file": path, "environment template_driver content": string}),
        "models": anything,
    }
)
