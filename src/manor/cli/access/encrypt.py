"""`manor encrypt`: encrypt a secret for one role in the default sandbox, with the public key that any node serves."""

from __future__ import annotations

import getpass
import sys

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.deploy.deployment.queries import ENABLE, fetch_default_sandbox
from manor.lithos.process_config import encrypt_secret, is_plain_name


def _arguments(parser: Parser) -> None:
    parser.add_argument("role", metavar="ROLE", help="the only role that will be able to use the secret")


def _run(context: Context) -> None:
    role = context.options.role
    if not is_plain_name(role):
        context.usage_error("ROLE consists of letters, digits, `_`, `.` and `-`")
    default = fetch_default_sandbox(context.agent)
    if default.public_key is None:
        raise ManorError(f"the cluster has no default sandbox; `{ENABLE}` adds one")
    if role in default.own_sandboxes:
        context.warn(f"{role} has a sandbox file, which may name another key")
    try:
        value = getpass.getpass("Secret: ").encode() if sys.stdin.isatty() else sys.stdin.buffer.read()
        print(encrypt_secret(default.public_key, role, value), end="")
    except ValueError as error:
        raise ManorError(str(error)) from error


main = Command("encrypt", "Encrypt standard input for `secret-environ` or `!Secrets` of one role.", _run, _arguments)
