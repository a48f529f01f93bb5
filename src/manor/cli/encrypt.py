"""`manor encrypt`: encrypt a secret for one role in the default sandbox, with the public key that any node serves."""

from __future__ import annotations

import argparse
import getpass
import sys
from collections.abc import Sequence

from manor.cli.project import choose_cluster
from manor.cli.release import ENABLE, fetch_default_sandbox
from manor.config.errors import ManorError
from manor.lithos.process_config import encrypt_secret, is_plain_name

INTERRUPTED = 130


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="manor encrypt", description="Encrypt standard input for `secret-environ` or `!Secrets` of one role."
    )
    parser.add_argument("role", metavar="ROLE", help="the only role that will be able to use the secret")
    parser.add_argument("--cluster", metavar="NAME", help="a stored cluster or USER@HOST (default: from manor.yaml)")
    options = parser.parse_args(argv)
    if not is_plain_name(options.role):
        parser.error("ROLE consists of letters, digits, `_`, `.` and `-`")
    try:
        default = fetch_default_sandbox(choose_cluster(options.cluster).any_agent())
        if default.public_key is None:
            raise ManorError(f"the cluster has no default sandbox; `{ENABLE}` adds one")
        if options.role in default.own_sandboxes:
            print(
                f"manor encrypt: warning: {options.role} has a sandbox file, which may name another key",
                file=sys.stderr,
            )
        value = getpass.getpass("Secret: ").encode() if sys.stdin.isatty() else sys.stdin.buffer.read()
        print(encrypt_secret(default.public_key, options.role, value), end="")
    except (ManorError, ValueError) as error:
        print(f"manor encrypt: {error}", file=sys.stderr)
        return error.exit_status if isinstance(error, ManorError) else 1
    except (KeyboardInterrupt, EOFError):
        return INTERRUPTED
    return 0
