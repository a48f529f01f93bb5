"""Detect sandbox changes that running containers have not picked up.

Most sandbox options take effect when a container starts. A sandbox usually changes on all nodes at once, so restarting
for it would take the whole service down; lithos reports the change as pending instead.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from manor.host.lithos_files.container import DataVolume, Persistent, Readonly
from manor.lithos.validation.results import Instance


def start_time_settings(instance: Instance) -> dict[str, str]:
    """Map each sandbox option that is fixed at container start to a digest of its effect on this instance."""
    sandbox = instance.limits

    def host_paths(kind: type) -> list[str]:
        return [
            planned.host.path
            for planned in instance.volumes
            if planned.host is not None and isinstance(planned.volume, kind)
        ]

    profile = sandbox.seccomp_profile.encode()
    if os.path.isabs(profile) and os.path.isfile(profile):
        with contextlib.suppress(OSError):  # the next start reports it
            profile = Path(sandbox.seccomp_profile).read_bytes()
    effects = {
        "image-dir": str(instance.image),
        "default-user": instance.identity.uid,
        "default-group": instance.identity.gid,
        "uid-map": sandbox.uid_map,
        "gid-map": sandbox.gid_map,
        "own-ids": sandbox.own_ids,
        "allow-set-id": instance.set_id,
        "readonly-paths": host_paths(Readonly),
        "writable-paths": host_paths(Persistent),
        "volumes-dir": host_paths(DataVolume),
        "network": sandbox.network,
        "resolv-conf": sandbox.resolv_conf,
        "hosts-file": sandbox.hosts_file,
        "additional-hosts": sorted(sandbox.additional_hosts.items()),
        "output-to": sandbox.output_to,
        "memory-limit": instance.memory_limit,
        "writable-root-size": instance.container.writable_root and instance.writable_root_size,
        "pids-limit": instance.pids_limit,
        "seccomp-profile": profile,
        "capabilities": sandbox.kept_capabilities,
    }
    return {name: hashlib.blake2b(msgspec.json.encode(v), digest_size=6).hexdigest() for name, v in effects.items()}


def describe_pending(started_with: Mapping[str, str], configured: Mapping[str, str]) -> str | None:
    """Name the options that differ. One that only one side knows comes from another release and is ignored."""
    if started_with == configured:
        return None
    changed = [name for name, digest in configured.items() if started_with.get(name, digest) != digest]
    return f"sandbox changed ({', '.join(changed)}); restart the instance to apply it" if changed else None
