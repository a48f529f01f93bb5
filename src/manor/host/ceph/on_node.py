"""The node's side of `manor storage`, as root."""

from __future__ import annotations

import os
from typing import Final

import msgspec

from manor.host.ceph.agent_unit import abandon_agent, start_agent, stop_agent
from manor.host.ceph.config import (
    CEPH_CONF,
    CONFIG_FILE,
    DIRECTORY,
    KEYRING,
    StorageConfig,
    read_config,
    render_ceph_conf,
    render_keyring,
)
from manor.host.ceph.daemons import Daemons, remove_daemons, stored_server_id
from manor.host.ceph.disks import measure_unused
from manor.host.ceph.facts import gather_facts
from manor.host.ceph.firewall import apply_firewall, remove_firewall
from manor.host.ceph.pool import Pool
from manor.host.ceph.programs import StorageError, run
from manor.host.ceph.protocol import Request, Response
from manor.host.kernel.files import locked_directory, remove_tree, write_whole

_PROBE_BYTES: Final = 1 << 20


def respond(request: Request) -> Response:
    """Perform one storage operation on this node. Raises ManorError, OSError."""
    match request.operation:
        case "inspect":
            return Response(facts=gather_facts(request.address, request.peers))
        case "measure-disk":
            return Response(size=measure_unused(request.disk))
        case "health":
            return Response(health=Pool(_config()).health())
        case "quorum":
            return _quorum(_config())
    DIRECTORY.mkdir(exist_ok=True)
    with locked_directory(DIRECTORY):  # a step of an interrupted command may still run
        _change(request)
    return Response()


def _change(request: Request) -> None:
    match request.operation:
        case "configure" if request.config is not None:
            _configure(request.config)
        case "retire-others":
            Daemons(_config()).retire_others()
        case "start-monitor":
            Daemons(_config()).start_monitor()
        case "start-osd":
            Daemons(_config()).start_osd()
        case "create-pool":
            Daemons(_config()).create_pool()
        case "check-fence":
            Pool(_config()).require_lasting_fence()
        case "start-agent":
            _try_mapping(Pool(_config()))
            start_agent()
        case "stop-agent" if request.is_ceph_lost:
            abandon_agent()
        case "stop-agent":
            stop_agent()
        case "remove-image":
            Pool(_config()).remove(request.image)
        case "disable":
            _disable()


def _config() -> StorageConfig:
    if (config := read_config()) is None:
        raise StorageError("storage is not enabled on this node; run `manor storage enable`")
    return config


def _configure(config: StorageConfig) -> None:
    server = config.servers.get(config.node)
    if server is None or server.id != stored_server_id():
        remove_daemons()
    if config.servers:
        apply_firewall(config)
    write_whole(KEYRING, render_keyring(config).encode(), mode=0o600, durable=True)
    write_whole(CEPH_CONF, render_ceph_conf(config).encode(), durable=True)
    write_whole(CONFIG_FILE, msgspec.json.encode(config), mode=0o600, durable=True)
    run("systemctl", "try-restart", "manor-storage")


def _quorum(config: StorageConfig) -> Response:
    clocks = Pool(config).monitor("time-sync-status").get("time_skew_status", {})
    skew_s = max((abs(clock["skew"]) for clock in clocks.values()), default=0)
    return Response(quorum=Daemons(config).quorum().quorum_names, clock_skew_s=skew_s)


def _try_mapping(pool: Pool) -> None:
    """Write through the kernel's client, and read it back through a new mapping."""
    image = f"manor-test-{pool.config.node}"
    content = os.urandom(4096)
    pool.create_probe(image, _PROBE_BYTES)
    device = pool.mapped().get(image) or pool.map(image)
    try:
        with open(device, "r+b", buffering=0) as file:
            file.write(content)
            os.fsync(file.fileno())
    finally:
        pool.unmap(device)
    device = pool.map(image)
    try:
        with open(device, "rb") as stored:
            is_intact = stored.read(len(content)) == content
    finally:
        pool.unmap(device)
    pool.remove(image)
    if not is_intact:
        raise StorageError("a test image did not return what was written to it; see `dmesg` on this node")


def _disable() -> None:
    stop_agent()
    remove_daemons()
    remove_firewall()
    remove_tree(DIRECTORY)
