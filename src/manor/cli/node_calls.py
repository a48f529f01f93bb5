"""The node's end of `deploy/provision/calls.py`: `python -m manor.cli.node_calls NAME [REQUEST]`, as root.

The request is on standard input unless it is given. A failure is exit status 1, and one line on standard error.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, cast

from manor.config.errors import ManorError
from manor.host.kernel.startup import run_command

if TYPE_CHECKING:
    import msgspec

    from manor.deploy.provision.calls import CallName


def respond(name: CallName, request: bytes) -> msgspec.Struct | str:
    """Run a call and return its response.

    Each call imports only its own code, because imports take most of its time.
    """
    from msgspec.json import decode

    match name:
        case "apply-logins":
            from manor.deploy.provision.node_store import NodeStore

            NodeStore().apply_logins()
            return ""
        case "backup":
            from manor.data.backup import on_node as backups
            from manor.data.backup.protocol import BackupRequest

            return backups.respond(decode(request, type=BackupRequest))
        case "configure":
            from manor.deploy.provision import on_node

            return on_node.respond(decode(request, type=on_node.Request))
        case "container":
            from manor.cli.services import on_node as containers
            from manor.cli.services.container_requests import ContainerRequest

            return containers.respond(decode(request, type=ContainerRequest))
        case "fence":
            from manor.host.volumes.fence import FenceRequest
            from manor.lithos.commands.fence import fence_volumes

            return fence_volumes(decode(request, type=FenceRequest))
        case "inspect":
            from manor.host.volumes.inspection import InspectionRequest
            from manor.lithos.commands.inspection import inspect_node

            return inspect_node(decode(request, type=InspectionRequest))
        case "install-record":
            from manor.deploy.provision.node_store import install_on_member
            from manor.deploy.provision.record import Record

            install_on_member(decode(request, type=Record))
            return ""
        case "lift-fence":
            from manor.host.volumes.fence import LiftRequest
            from manor.lithos.commands.fence import lift_fence

            return lift_fence(decode(request, type=LiftRequest))
        case "node-key":
            from manor.deploy.provision.node_store import NodeStore
            from manor.deploy.provision.sealed_record import public_node_key

            return public_node_key(NodeStore().node_key())
        case "override-boot-hold":
            from manor.host.lithos_files.boot_override import BootOverride
            from manor.lithos.commands.boot_override import override_boot_hold

            return override_boot_hold(override=decode(request, type=BootOverride))
        case "start-transfer":
            from manor.data.transfer.launcher import start
            from manor.data.transfer.order import Order

            start(decode(request, type=Order))
            return ""
        case "storage":
            from manor.host.ceph import on_node as ceph
            from manor.host.ceph import protocol

            return ceph.respond(decode(request, type=protocol.Request))
        case "volume":
            from manor.model.volumes.request import VolumeRequest
            from manor.verwalter import volume_files

            return volume_files.respond(decode(request, type=VolumeRequest))
        case "volume-sizes":
            from manor.model.volumes.request import SizesRequest
            from manor.verwalter import volume_files

            return volume_files.measure(decode(request, type=SizesRequest))
    raise ManorError(f"unknown call `{name}`; upgrade this node with `manor setup`")


def print_response(response: msgspec.Struct | str) -> None:
    from msgspec.json import encode

    sys.stdout.buffer.write(os.fsencode(response) if isinstance(response, str) else encode(response))


def _main(name: str = "", request: str = "") -> int:
    from msgspec import DecodeError

    os.umask(0o022)
    try:
        response = respond(cast("CallName", name), request.encode() or sys.stdin.buffer.read())
    except (ManorError, OSError, DecodeError) as error:
        sys.exit(str(error))
    print_response(response)
    return 0


if __name__ == "__main__":
    sys.exit(run_command(lambda: _main(*sys.argv[1:3])))
