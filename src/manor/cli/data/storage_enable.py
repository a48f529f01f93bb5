"""`manor storage enable` and `connect`: plan, ask, build, and see every node use the pool."""

from __future__ import annotations

import argparse
import re
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.cli.confirmation import confirm
from manor.cli.runner import Context, Parser
from manor.config.display import format_size
from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.config.findings import warn
from manor.deploy.client.conditions.storage import (
    storage_reported,
)
from manor.deploy.client.connection import Connection
from manor.deploy.compose.parser.short_syntax import parse_bytes
from manor.deploy.deployment.execute.replicated_volumes import fetch_storage
from manor.deploy.provision import storage_plan
from manor.deploy.provision.joining import in_parallel
from manor.deploy.provision.storage_nodes import StorageNodes, open_storage_nodes
from manor.deploy.provision.storage_plan import DISK_MIN, StoragePlan, Wishes
from manor.host.ceph.config import MONITOR_PORT, Disk, StorageConfig, is_aes_key
from manor.host.ceph.health import usable_bytes
from manor.host.ceph.protocol import NodeFacts, Request
from manor.image_delivery.progress import end_rows

_REPORTED_WITHIN_S: Final = 120.0
_REFUSAL: Final = "nothing was changed; accept this plan with --yes"
_KEY_FILE_BYTES_MAX: Final = 1 << 16


def enable_arguments(parser: Parser) -> None:
    add = parser.add_argument
    disk = parser.add_mutually_exclusive_group().add_argument
    text = "an empty disk or partition on each storage node; repeat it as NODE:DEVICE if their names differ"
    disk("--device", type=_device, action="append", default=[], help=text)
    disk("--file", metavar="SIZE", type=_file_size, help="use a file of this size, such as 40g, instead of a device")
    add("--node", action="append", default=[], help="a storage node; give three if the cluster has more")
    add("--small-caches", action="store_true", help="fit on nodes with 4 GB of memory, below Ceph's minimum")
    add("--rebuild", metavar="NODE", help="discard this node's copy and make a new one, as after replacing its disk")
    add("--yes", action="store_true", help="do not ask for confirmation")


def connect_arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("monitors", metavar="MONITOR", nargs="+", type=_monitor, help=f"HOST[:PORT] (default port: {MONITOR_PORT})")
    add("--pool", required=True, type=_name, help="an RBD pool that only this cluster uses")
    add("--user", required=True, type=_name, help="a Ceph user with `profile rbd` for that pool")
    add("--key-file", metavar="FILE", required=True, type=Path, help="that user's key or keyring")
    add("--yes", action="store_true", help="do not ask for confirmation")


def _device(text: str) -> tuple[str, Disk]:
    match = re.fullmatch(r"(?:([^:/]+):)?(/dev/\S+)", text)
    if match is None:
        raise argparse.ArgumentTypeError("write a path such as /dev/sdb, or node1:/dev/sdb")
    return match[1] or "", Disk(device=match[2])


def _file_size(text: str) -> int:
    try:
        size = int(parse_bytes(text)) >> 20 << 20
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not DISK_MIN <= size < 1 << 60:
        raise argparse.ArgumentTypeError(f"write a size of at least {DISK_MIN >> 30}g")
    return size


def _monitor(text: str) -> str:
    match = re.fullmatch(r"([A-Za-z0-9.-]+|\[[0-9a-fA-F:]+\])(?::([0-9]{1,5}))?", text)
    if match is None:
        raise argparse.ArgumentTypeError("write HOST or HOST:PORT, with an IPv6 address in brackets")
    if match[2] == "6789":
        raise argparse.ArgumentTypeError("port 6789 has no encryption; leave the port out")
    return f"{match[1]}:{match[2] or MONITOR_PORT}"


def _name(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}", text):
        raise argparse.ArgumentTypeError("write letters, digits, `_`, `.` and `-`")
    return text


def read_key(file: Path, user: str) -> str:
    """Read a Ceph key from the output of `ceph auth get-key`, or from the user's section of a keyring."""
    with open(file, "rb") as opened:
        text = decode_text(opened.read(_KEY_FILE_BYTES_MAX))
    section = rf"\[client\.{re.escape(user)}\][^\[]*?\bkey\s*="
    match = re.search(rf"(?:\A|{section})\s*([A-Za-z0-9+/]{{38,}}=*)(?!\S)", text)
    if match is None:
        raise ManorError(f"{file}:1:1: no key of client.{user}; save the output of `ceph auth get client.{user}`")
    return match[1]


def enable(context: Context) -> None:
    options = context.options
    disks = {"": Disk(file_size=options.file)} if options.file else dict(options.device)
    if len(disks) < len(options.device):
        context.usage_error("each node has one device; write NODE:DEVICE if their names differ")
    wishes = Wishes(nodes=options.node, disks=disks, small_caches=options.small_caches, rebuild=options.rebuild)
    with open_storage_nodes(context.cluster, context.display) as nodes:
        facts = nodes.inspect()
        before = storage_plan.current_config(facts)
        if before is not None and not before.servers:
            if wishes != Wishes(nodes=[], disks={}):
                raise ManorError(
                    "this cluster uses an external Ceph cluster; leave out the options, or disable it first"
                )
            _connect_nodes(context, nodes, before, before)
            return
        if before is None:
            _require_no_replicated_volumes(context)
        plan = storage_plan.plan_storage(wishes, nodes.addresses, facts)
        _review(context, nodes, plan)
        nodes.install(plan.config)
        # The check is repeated, because the confirmation and the installation take time.
        _require_other_copies(nodes, plan)
        nodes.start(nodes.build(plan.config))
        _report(context, nodes)


def _require_no_replicated_volumes(context: Context) -> None:
    names = [volume.name for volume in fetch_storage(context.agent).volumes if volume.image]
    if names:
        raise ManorError(
            f"{', '.join(names)} is on storage that no reachable node has; bring its nodes back, "
            "or give it up with `manor storage disable --abandon-volumes`"
        )


def _require_other_copies(nodes: StorageNodes, plan: StoragePlan) -> int:
    """Raise ManorError if the plan gives up a copy that is needed. Returns the bytes of RBD images to copy again."""
    if plan.given_up is None:
        return 0
    health = nodes.health(name for name, server in plan.config.servers.items() if server.is_built)
    if risk := plan.risk(health):
        raise ManorError(f"the copy on {plan.given_up} cannot be given up now: {risk}; see `manor storage status`")
    return sum(health.images.values())


def _review(context: Context, nodes: StorageNodes, plan: StoragePlan) -> None:
    """Refuse what cannot work, print the plan, and ask."""
    config = plan.config
    say = context.display.say
    facts = nodes.inspect(plan.fresh and list(config.servers))
    if unmet := list(storage_plan.unmet_requirements(plan, facts)):
        raise ManorError("\n".join(unmet))
    allocated = _require_other_copies(nodes, plan)

    def measure(node: str) -> int:
        size = nodes.call(node, Request(operation="measure-disk", disk=config.servers[node].disk)).size
        if size < DISK_MIN or usable_bytes(size) < allocated:
            needed = f"hold {format_size(allocated)} of images" if allocated else f"have {format_size(DISK_MIN)}"
            raise ManorError(f"{node}: a disk of {format_size(size)} is too small; it must {needed}")
        return size

    sizes = in_parallel(measure, plan.fresh)
    obsolete = _announce_obsolete(context, facts)
    if plan.given_up is not None:
        say(f"{plan.given_up}: its copy is given up; the other two have every write")
    for node, size in zip(plan.fresh, sizes, strict=True):
        disk = storage_plan.describe_disk(config.servers[node].disk)
        memory = format_size(config.daemon_memory)
        say(f"{node}: Ceph takes {disk} and {memory} of memory, for {format_size(usable_bytes(size))} of volumes")
    clients = [name for name, node in facts.items() if node.config is None and name not in config.servers]
    if clients:
        say(f"{', '.join(clients)}: Ceph's client is installed")
    for risk in storage_plan.risks(plan, facts):
        warn(risk, say=say)
    if (plan.fresh or plan.given_up or clients or obsolete) and not context.options.yes:
        confirm("Replicated volumes are experimental; keep backups.", refusal=_REFUSAL)


def _announce_obsolete(context: Context, facts: Mapping[str, NodeFacts]) -> list[str]:
    obsolete = storage_plan.obsolete_nodes(facts)
    for node in obsolete:
        context.display.say(f"{node}: what it has of an earlier Ceph cluster is deleted for good")
    return obsolete


def connect(context: Context) -> None:
    options = context.options
    user = options.user.removeprefix("client.")
    key = read_key(options.key_file, user)
    if not is_aes_key(key):
        context.warn(
            f"{options.key_file}: this type of key needs Linux 7.0 and Ceph 19.2.6 or 20.2.4 on every node; "
            "otherwise create an `aes` key, as in the guide to replicated volumes"
        )
    config = StorageConfig(pool=options.pool, user=user, key=key, external_monitors=options.monitors)
    with open_storage_nodes(context.cluster, context.display) as nodes:
        before = storage_plan.current_config(nodes.inspect())
        if before is not None and (before.servers or before.pool != config.pool):
            raise ManorError("this cluster has other replicated storage; run `manor storage disable` first")
        _connect_nodes(context, nodes, replace(config, serial=0 if before is None else before.serial), before)


def _connect_nodes(context: Context, nodes: StorageNodes, config: StorageConfig, before: StorageConfig | None) -> None:
    config = storage_plan.with_clients(config, nodes.addresses)
    facts = nodes.inspect()
    storage_plan.require_no_earlier_data(facts)
    if unmet := list(storage_plan.unmet_requirements(StoragePlan(config=config, fresh=[]), facts)):
        raise ManorError("\n".join(unmet))
    _announce_obsolete(context, facts)
    context.display.say(f"{', '.join(nodes.remotes)}: Ceph's client is installed, and uses the pool `{config.pool}`")
    if not context.options.yes:
        confirm(refusal=_REFUSAL)
    nodes.install(config)
    first = min(nodes.remotes.keys() - storage_plan.obsolete_nodes(facts))
    nodes.configure(config, [first])
    try:
        _check_external_pool(context, nodes, first)
    except (ManorError, KeyboardInterrupt):
        if before is None:
            nodes.call(first, Request(operation="disable"))
        else:
            nodes.configure(before, [first])
        raise
    nodes.start(config)
    _report(context, nodes)


def _check_external_pool(context: Context, nodes: StorageNodes, node: str) -> None:
    health = nodes.call(node, Request(operation="health")).health
    if health.error:
        raise ManorError(f"{node}: {health.error}; check the monitors, the pool, and the user's key and rights")
    for volume in fetch_storage(context.agent).volumes:
        if volume.image and volume.image not in health.images:
            raise ManorError(f"that pool does not have the volume {volume.name}; name the Ceph cluster that has it")
    nodes.call(node, Request(operation="check-fence"))


def _report(context: Context, nodes: StorageNodes) -> None:
    """Wait until all nodes report their storage, which the next deployment reads, and print the result."""
    is_reported = partial(storage_reported, nodes.remotes)
    capacity = Connection(context.agent).wait(
        is_reported, within_s=_REPORTED_WITHIN_S, unknown_within_s=_REPORTED_WITHIN_S
    )
    for node in nodes.remotes:
        context.display.node(node, "ready")
    end_rows(context.display)
    for node in sorted(nodes.addresses.keys() - nodes.remotes.keys()):
        context.warn(f"{node} is unreachable; run `manor storage enable` when it is back")
    context.display.say(f"replicated storage is ready, with room for {format_size(capacity)} of volumes")
