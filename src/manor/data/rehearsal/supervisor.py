"""manor-rehearsal@.service: run one rehearsal in a child process. Standard input is verwalter's connection.

verwalter sends the project and the order, and then polls. When the connection closes, this process exits with its
child, and systemd runs `workspace.py`.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.data.rehearsal import workspace
from manor.data.rehearsal.procedure import rehearse
from manor.data.rehearsal.resources import find_shortage
from manor.host.kernel.forked_call import ForkedCall
from manor.image_delivery.build_protocol import frame, receive
from manor.model.path_names import check_sandbox_name
from manor.model.rehearsal.messages import Order, Status

_POLL_S: Final = 0.2
_STEP_BYTES_MAX: Final = 4096


def main() -> None:
    connection = socket.socket(fileno=os.dup(0))
    with contextlib.suppress(EOFError, ConnectionError):
        project, order = receive(connection).decode(errors="replace"), receive(connection)
        try:
            check_sandbox_name(project)
            status = _supervise(connection, project, msgspec.json.decode(order, type=Order))
        except (ManorError, msgspec.MsgspecError) as error:
            status = Status(error=str(error))
        # A client repeats a poll whose response it has lost.
        while True:
            _respond(connection, status)


def _supervise(connection: socket.socket, project: str, order: Order) -> Status:
    """Respond to polls until the rehearsal has ended, and return its last status. Raises ManorError."""
    step_file = os.memfd_create("step")

    def show_step(step: str) -> None:
        os.pwrite(step_file, step.encode().ljust(_STEP_BYTES_MAX), 0)

    def run() -> bytes:
        try:
            status = Status(report=rehearse(project, order, show_step))
        except (ManorError, OSError) as error:
            status = Status(error=str(error))
        return msgspec.json.encode(status)

    with contextlib.closing(ForkedCall(run)) as child:
        while (output := child.output()) is None:
            if (workspace.ROOT / project).exists() and (shortage := find_shortage(workspace.ROOT)):
                break
            if select.select([connection], [], [], _POLL_S)[0] and child.output() is None:
                step = os.pread(step_file, _STEP_BYTES_MAX, 0).decode(errors="replace")
                _respond(connection, Status(step=step.rstrip()))
    if output:
        return msgspec.json.decode(output, type=Status)
    workspace.remove_ended()
    if output is None:
        raise ManorError(shortage)
    raise ManorError("its process was killed, or has crashed; see `journalctl -u 'manor-rehearsal@*'` there")


def _respond(connection: socket.socket, status: Status) -> None:
    receive(connection)
    connection.sendall(frame(msgspec.json.encode(status)))


if __name__ == "__main__":
    main()
