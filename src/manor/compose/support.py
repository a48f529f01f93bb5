"""Which Compose keys manor supports, ignores, warns about or refuses. A key that is not listed is refused."""

from __future__ import annotations

import re
from typing import Any, Final

from manor.compose.images import copies_dotenv
from manor.compose.parser.readers import suggest
from manor.compose.service import KeyPath, Service

SUPPORTED: Final = frozenset(
    {
        "image", "command", "entrypoint", "working_dir", "user", "group_add", "environment", "stop_signal",
        "stop_grace_period", "healthcheck", "depends_on", "profiles", "ports", "expose", "networks", "links",
        "hostname", "container_name", "extra_hosts", "dns", "dns_search", "volumes", "tmpfs", "shm_size", "secrets",
        "configs", "read_only", "cap_add", "cap_drop", "ulimits", "scale", "mem_limit", "mem_reservation", "cpus",
        "cpu_shares", "pids_limit", "build.context", "build.dockerfile", "build.dockerfile_inline", "build.target",
        "build.args", "deploy.mode", "deploy.replicas", "deploy.placement", "deploy.resources.limits",
        "deploy.resources.reservations.cpus", "deploy.resources.reservations.memory", "deploy.update_config.order",
        "deploy.update_config.parallelism", "deploy.update_config.delay", "deploy.update_config.monitor",
        "deploy.update_config.failure_action",
    }
)  # fmt: skip
HARMLESS: Final = frozenset(
    {"attach", "develop", "init", "logging", "platform", "pull_policy", "restart", "stdin_open", "tty"}
)
WARNED: Final = {
    key: reason
    for keys, reason in {
        "labels annotations label_file deploy.labels build.labels": "nothing in manor reads labels",
        "build.cache_from build.cache_to": "vagga has its own build cache",
        "build.pull build.no_cache": "run `manor deploy --pull` to refresh base images",
        "build.tags build.provenance build.sbom": "images are not pushed to a registry",
        "build.platforms": "images are built for the nodes' architecture",
        "build.network": "builds use this machine's network",
        "build.secrets": "set `build-secrets` in vagga's settings",
        "build.ssh": "set `forward-ssh-agent` in vagga's settings",
        "deploy.restart_policy": "a service that exits is always restarted",
        "deploy.rollback_config deploy.update_config.max_failure_ratio": "a failed update rolls back all services",
        "memswap_limit mem_swappiness oom_score_adj oom_kill_disable": "only `mem_limit` applies",
        "domainname dns_opt mac_address": "services are addressed by their names",
    }.items()
    for key in keys.split()
}
REMEDIES: Final = {
    key: remedy
    for keys, remedy in {
        "network_mode": "publish what must be reachable with `ports`, and reach other services by name",
        "privileged pid ipc uts userns_mode cgroup": "a deployment cannot leave its sandbox, so remove it",
        "devices gpus deploy.resources.reservations.devices": "containers get no devices, so run it outside manor",
        "sysctls": "set kernel parameters on the nodes (binding a low port needs none)",
        "security_opt": "an administrator can set `seccomp-profile` in the project's sandbox",
        "volumes_from": "mount the same named volume in both services",
        "cpu_quota cpu_period cpu_count cpu_percent cpuset": "use `cpus`",
        "post_start pre_start pre_stop": "use `x-manor.before-deploy`, or the entrypoint",
        "external_links": "join an external network and use the name SERVICE.PROJECT",
    }.items()
    for key in keys.split()
}
EXTENSIONS: Final = ("autoscale", "before-deploy", "domains", "schedule")

_ALREADY_SO: Final[dict[str, Any]] = {"network_mode": "bridge", "ipc": "private", "deploy.endpoint_mode": "vip"}
_SECTIONS: Final = ("build", "deploy", "deploy.resources", "deploy.resources.reservations", "deploy.update_config")


def check_keys(service: Service, section: KeyPath = ()) -> None:
    """Report each key that would otherwise be dropped."""
    values = service.get(".".join(map(str, section))) if section else service.data
    for name, value in values.items():
        path = (*section, name)
        key = ".".join(map(str, path))
        if not value or name.startswith("x-") or key in SUPPORTED or key in HARMLESS or _is_default(key, value):
            continue
        if key in _SECTIONS:
            check_keys(service, path)
        elif name == "labels" and (hosts := re.findall(r"Host\(`([^`]+)`", " ".join(value.values()))):
            domains = ", ".join(dict.fromkeys(hosts))
            service.warn(path, f"Traefik's labels have no effect; write `x-manor: {{ domains: [{domains}] }}`")
        elif key in WARNED:
            service.warn(path, f"`{key}` is ignored; {WARNED[key]}")
        else:
            service.error(path, f"`{key}` is not supported; {REMEDIES.get(key, 'remove it')}")


def _is_default(key: str, value: Any) -> bool:
    if key == "security_opt":
        return all(re.fullmatch("no-new-privileges([:=]true)?", option) for option in value)
    return bool(_ALREADY_SO.get(key) == value)


def check_usage(service: Service) -> None:
    """Check `x-manor`, and warn about what works but is probably not wanted on a cluster."""
    if not isinstance(service.data.get("x-manor") or {}, dict):
        service.error(("x-manor",), "`x-manor` must be a mapping; write `x-manor: { domains: [example.com] }`")
    for key in service.extension:
        if key not in EXTENSIONS:
            service.error(("x-manor", key), f"unknown key `{key}`; {suggest(key, EXTENSIONS)}")
    for name, value in service.data.get("environment", {}).items():
        if re.search("(PASSWORD|PASSWD|SECRET|SECRET_KEY)$", name) and getattr(value, "literal", False) and value[3:]:
            service.warn(("environment", name), f"a password is in this file; write `${{{name}}}` and set it in .env")
    if service.get("build") and copies_dotenv(service.get("build")):
        service.warn(("build",), "the Dockerfile copies .env into the image, unencrypted; list it in .dockerignore")
    if service.get("restart") == "no" and not service.is_command:
        remedy = "to run it once per deployment, wait for it with `condition: service_completed_successfully`"
        service.warn(("restart",), f"`{service.name}` is restarted whenever it exits; {remedy}")
    if re.search("certbot|acme-companion", service.get("image") or ""):
        service.warn(("image",), "manor can obtain certificates itself; write `x-manor: { domains: [example.com] }`")
