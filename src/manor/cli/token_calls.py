"""The way to `node_calls.py` for a login without root: `manor-call NAME`, which sudo lets every login run as root.

Standard input has a line with the token, and then the request. The node checks the token itself, `token_rights.py`
decides, and verwalter writes the decision to the audit log. A call that is not in that log does not run.

`manor-call attach TICKET` runs a session that an earlier call has requested, with a token or as root.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Final, cast

from manor.config.errors import ManorError
from manor.host.kernel.startup import run_command

if TYPE_CHECKING:
    import msgspec

    from manor.data.backup.node import Node
    from manor.deploy.provision.calls import CallName
    from manor.http.trust.tokens import Identity

_REQUEST_BYTES_MAX: Final = 16 << 20
_AUDITED_CHARACTERS_MAX: Final = 2000


def serve(node: Node, name: str, token: str, body: bytes) -> msgspec.Struct | str:
    """Run a call that a token allows, and return what the token may see of its response. Raises ManorError, OSError."""
    from msgspec import DecodeError

    from manor.cli import node_calls, token_rights
    from manor.http.errors import HttpProblem
    from manor.http.trust.tokens import TOKENS_FILE, Tokens

    identity = Tokens.read(TOKENS_FILE).authenticate(token)
    document = {"call": name}
    try:
        if identity is None:
            raise HttpProblem(401, "unknown or expired token; ask an administrator for a new one")
        request = token_rights.decode_request(name, body)
        document |= token_rights.describe_request(request)
        rights = token_rights.Rights(identity, node)
        rights.check(request)
    except (ManorError, DecodeError):
        _audit(node, identity, document, "refused")
        raise
    _audit(node, identity, document, "allowed")
    return rights.narrow(node_calls.respond(cast("CallName", name), body))


def _audit(node: Node, identity: Identity | None, document: dict[str, str], result: str) -> None:
    from manor.data.backup.agent_client import own_agent
    from manor.model.responses import AuditedCall

    call = AuditedCall(
        who=None if identity is None else identity.name,
        role=None if identity is None else identity.role,
        from_=f"ssh:{os.environ.get('SUDO_USER', '')}",
        document={key: text[:_AUDITED_CHARACTERS_MAX] for key, text in document.items()},
        result=result,
    )
    try:
        own_agent(node).send("POST", "/v1/node_calls", call, object)
    except (ManorError, OSError) as error:
        problem = f"a token works only while verwalter keeps the audit log, but that has failed ({error})"
        raise ManorError(f"{problem}; see `manor status`, or ask an administrator") from error


def _call(name: str) -> int:
    from manor.cli.node_calls import print_response
    from manor.cli.token_rights import NeedsAdministrator
    from manor.data.backup.node import Node
    from manor.deploy.provision.remote import ROOT_REFUSED, TOKEN_REFUSED
    from manor.http.errors import HttpProblem

    token, _, body = sys.stdin.buffer.read(_REQUEST_BYTES_MAX).partition(b"\n")
    try:
        print_response(serve(Node(), name, token.decode(errors="replace"), body))
    except (NeedsAdministrator, HttpProblem) as error:
        print(error, file=sys.stderr)
        return ROOT_REFUSED if isinstance(error, NeedsAdministrator) else TOKEN_REFUSED
    return 0


def _attach(ticket: str) -> int:
    from manor.cli.services.on_node import attach
    from manor.cli.services.tickets import redeem_ticket

    return attach(redeem_ticket(ticket))


def _main(arguments: list[str]) -> int:
    from msgspec import DecodeError

    os.umask(0o022)
    try:
        match arguments:
            case ["attach", ticket]:
                return _attach(ticket)
            case [name]:
                return _call(name)
    except (ManorError, OSError, DecodeError) as error:
        sys.exit(str(error))
    sys.exit("usage: manor-call NAME | manor-call attach TICKET")


if __name__ == "__main__":
    sys.exit(run_command(lambda: _main(sys.argv[1:])))
