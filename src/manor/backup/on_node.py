"""The node's side of `manor backup`: reads a Request on standard input, and prints a Response."""

from __future__ import annotations

import sys

import msgspec

from manor.backup import drill, methods, restore, stored, take
from manor.backup.model import failure_of
from manor.backup.node import Node
from manor.backup.protocol import Request, Response
from manor.config.errors import ManorError
from manor.verwalter.backup_status import read_backup_status


def perform(node: Node, request: Request) -> Response:
    match request.operation:
        case "init":
            node.restic(request.repository).run(["init"])
        case "check":
            restic = node.restic(request.repository)
            found = restic.repository_id()
            restic.run_unlocking(["snapshots", "--quiet", "--latest=1"])  # its lock proves write access
            return Response(id=found)
        case "list-stored":
            return Response(snapshots=stored.list_stored(node))
        case "list" if node.config_file.exists():
            return Response(id=node.config().cluster, snapshots=node.restic().snapshots())
        case "status":
            return Response(status=read_backup_status(node.status_file))
        case "back-up" if not methods.is_excluded(node.target(request.volume)):
            return Response(snapshots=[take.back_up(node, request.volume)])
        case "stage" if request.snapshot is not None:
            restore.stage(node, request.snapshot, request.volume, request.transfer)
        case "drill":
            drill.run_drill(node, request.volume)
            return Response(status=read_backup_status(node.status_file))
        case "mark-restored":
            node.update_status(request.volume, restored=True)
    return Response()


def main() -> None:
    try:
        response = perform(Node(), msgspec.json.decode(sys.stdin.buffer.read(), type=Request))
    except (ManorError, OSError) as error:
        response = Response(failure=failure_of(error))
    sys.stdout.buffer.write(msgspec.json.encode(response))


if __name__ == "__main__":
    main()
