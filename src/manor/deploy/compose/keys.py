"""What manor does with each key of a service. Validation, `manor up` and the reference page all read this table.

A key covers the keys below it, unless they have a row of their own. A key that no row covers is refused.
The keys of top-level resources, such as `volumes.NAME.labels`, have a row only if they have no effect.
"""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct


class Treatment(enum.Enum):
    SUPPORTED = enum.auto()
    CLUSTER_ONLY = enum.auto()  # supported, but `manor up` does not enforce it and says so
    HARMLESS = enum.auto()  # ignored silently
    WARNED = enum.auto()
    HAZARD = enum.auto()  # ignored, which can hurt, so a deployment stops
    REFUSED = enum.auto()


class Row(Struct, frozen=True):
    """Related keys. `text` is their meaning if they are supported, else the reason or remedy that users are told."""

    treatment: Treatment
    keys: str  # dotted paths, separated by spaces
    text: str


def _rows(treatment: Treatment, texts: dict[str, str]) -> list[Row]:
    return [Row(treatment, keys, text) for keys, text in texts.items()]


_SUPPORTED: Final = {
    "image": (
        "pulled by the deploying machine with your registry logins, for the nodes' architecture. "
        "Also `vagga:NAME` (a container of `vagga.yaml`) and `oci:DIRECTORY`."
    ),
    "build.context build.dockerfile build.dockerfile_inline build.target build.args": (
        "built by [Docker or buildah](../deploy/builds.md#builders)"
    ),
    "build.secrets build.ssh": "for `RUN --mount`; in no image, cache key or log. Secrets may have 64 KiB together.",
    "build.additional_contexts": "directories, `docker-image://` and `service:`; not URLs",
    "pull_policy pull_refresh_after build.pull": "see [Image tags](#image-tags)",
    "build.no_cache": "every deployment runs all instructions again",
    "profiles": "the service is deployed only with `--profile`",
    "command entrypoint working_dir user group_add stop_signal stop_grace_period": "override the image",
    "environment env_file secrets configs": (
        "[encrypted for the nodes](../deploy/secrets.md#what-is-encrypted); build arguments and `PATH` are not"
    ),
    "restart deploy.restart_policy": "see [Processes](#processes)",
    "post_start pre_stop": "see [Lifecycle hooks](#lifecycle-hooks)",
    "init": "the command is PID 1, or with `true` the child of a minimal init",
    "sysctls": (
        "those of the container's own network and IPC: `net.*` except `net.netfilter`, `fs.mqueue.*`, `kernel.shm*`, "
        "`kernel.msg*` and `kernel.sem`"
    ),
    "healthcheck": "readiness and liveness, with Docker's timing; see [Readiness](#readiness)",
    "depends_on": (
        "order of the first start; `service_healthy` also holds after a reboot. With `restart: true`, the service is "
        "replaced after each update or restart of its dependency. A service awaited with "
        "`service_completed_successfully` runs once per deployment, before anything is replaced."
    ),
    "ports": (
        "opened on every node and load-balanced; `127.0.0.1:…` only on each node's loopback. "
        "`mode: host` [keeps the client's address](../serve/domains.md#host-mode)."
    ),
    "expose": "names the port that shows when the service is ready; other services reach all its ports without it",
    "networks links hostname container_name": (
        "[names, and who reaches whom](../serve/networks.md). "
        "An external network connects projects whose sandboxes allow it."
    ),
    "network_mode": "see [Network modes](#network-modes)",
    "extra_hosts dns dns_search": (
        "as in Docker; `host-gateway` has the node's [open ports](../serve/networks.md#isolation)"
    ),
    "volumes tmpfs shm_size": "see [Volumes](#volumes)",
    "read_only": "only volumes and tmpfs mounts are writable",
    "scale deploy.mode deploy.replicas": "instance count; `global` is one per node",
    "deploy.placement": (
        "constraints on `node.labels.NAME` and `node.hostname`, spread preferences, `max_replicas_per_node`"
    ),
    "mem_reservation deploy.resources.reservations.cpus deploy.resources.reservations.memory": "used for placement",
    "deploy.update_config": "`order` is per service; of the other options, the project's most cautious value applies",
}
_CLUSTER_ONLY: Final = {
    "deploy.resources.limits mem_limit cpus cpu_quota cpu_period cpu_shares pids_limit ulimits": (
        "limits, within those of the sandbox"
    ),
    "cap_drop cap_add": "see [Privileges](#privileges)",
}
_HARMLESS: Final = {
    "attach develop": "they concern a developer's terminal",
    "logging.options": "manor collects and rotates all logs",
    "deploy.restart_policy.delay deploy.restart_policy.window": "manor backs off between restarts by itself",
    "ports.name ports.app_protocol volumes.volume.labels": "they only describe",
    "volumes.consistency volumes.bind.selinux": "they are for Docker Desktop and SELinux",
    "build.secrets.uid build.secrets.gid build.secrets.mode": "`RUN --mount` sets these",
    "networks.NAME.attachable": "at the top level; `manor run` always joins its service's networks",
    "volumes.NAME.labels secrets.NAME.labels configs.NAME.labels secrets.NAME.name configs.NAME.name": (
        "at the top level; they describe objects in Docker's API"
    ),
    "secrets.NAME.driver_opts configs.NAME.driver_opts": "at the top level; they need a `driver`, which is refused",
    "credential_spec build.isolation": "they are for Windows",
    "deploy.resources.reservations.generic_resources": "Docker Compose ignores it too",
    "platform": "images are for the nodes' architecture; it only chooses in a cluster that has several",
}
_WARNED: Final = {
    "labels annotations label_file deploy.labels build.labels": "manor reads only Traefik's labels, for routes",
    "build.cache_from build.cache_to": "vagga has its own build cache",
    "build.shm_size build.ulimits build.privileged build.entitlements": (
        "if the build needs it, build the image with Docker and name it in `image`"
    ),
    "stdin_open tty": (
        "a service has no terminal, so a shell needs `command: sleep infinity`, and Python `PYTHONUNBUFFERED=1`"
    ),
    "device_cgroup_rules": "containers get no devices",
    "build.tags build.provenance build.sbom": "images are not pushed to a registry",
    "build.platforms": "images are built for the nodes' architecture",
    "deploy.rollback_config deploy.update_config.max_failure_ratio": "a failed update rolls back all services",
    "cpuset cpu_count cpu_percent cpu_rt_period cpu_rt_runtime": "use `cpus`",
    "blkio_config cgroup_parent storage_opt userns_mode": "the project's sandbox decides this",
    "deploy.endpoint_mode": "a name is one address that is load-balanced",
    "memswap_limit mem_swappiness oom_score_adj oom_kill_disable": "only `mem_limit` applies",
    "domainname dns_opt mac_address": "services are addressed by their names",
}
_HAZARDS: Final = {
    "security_opt": "remove the profile to run with only the sandbox's seccomp filter, and no AppArmor or SELinux",
    "logging.driver": "only `none` applies; remove it to keep the logs in /var/log/lithos, and forward them from there",
    "build.no_cache_filter": "write `no_cache: true` instead, or remove it and change an `ARG` of that stage",
    "build.extra_hosts": "pass the address in `build.args` instead",
    "build.network": "remove it to build in the builder's own network, which reaches the internet",
}
_REFUSED: Final = {
    "privileged ipc uts cgroup": "a deployment cannot leave its sandbox, so remove it",
    "pid": "a service cannot see or signal other processes, so remove it, and do that work in their own container",
    "devices gpus deploy.resources.reservations.devices": "containers get no devices, so run it outside manor",
    "volumes_from": "mount the same named volume in both services",
    "pre_start": "use `x-manor.before-deploy`, or the entrypoint",
    "external_links": "join an external network and use the name SERVICE.PROJECT",
}

ROWS: Final = (
    *_rows(Treatment.SUPPORTED, _SUPPORTED),
    *_rows(Treatment.CLUSTER_ONLY, _CLUSTER_ONLY),
    *_rows(Treatment.HARMLESS, _HARMLESS),
    *_rows(Treatment.WARNED, _WARNED),
    *_rows(Treatment.HAZARD, _HAZARDS),
    *_rows(Treatment.REFUSED, _REFUSED),
)
KEYS: Final = {key: row for row in ROWS for key in row.keys.split()}


def keys_treated(*treatments: Treatment) -> dict[str, str]:
    """Return the keys with one of these treatments, and their texts."""
    return {key: row.text for key, row in KEYS.items() if row.treatment in treatments}
