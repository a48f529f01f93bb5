"""The `token` and `key` subcommands: manage API tokens and the cluster key in /etc/manor."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import Final

from manor.cli.verwalter_ctl.session import Session
from manor.config.dialect import VERWALTER
from manor.config.loader import Document, load
from manor.deploy.client.options import BadUsage
from manor.deploy.client.tables import joined, print_json, print_table
from manor.host.kernel.files import write_whole
from manor.http.trust.errors import TokensFileError
from manor.http.trust.keys import generate_key
from manor.http.trust.private_file import read_private_file
from manor.http.trust.tokens import TOKENS_FILE, TokenEntry, make_token

FILE_BYTES_MAX: Final = 1024 * 1024
SAME_EVERYWHERE: Final = "copy this file to every node"
Entries = Document[tuple[TokenEntry, ...]]


def token(session: Session, options: argparse.Namespace) -> None:
    file: Path = options.file or TOKENS_FILE
    if options.what == "list":
        return _list(file, session)
    creates = options.what == "create"
    if options.name is None or options.what not in ("create", "revoke") or creates != bool(options.role):
        raise BadUsage("expected `token create NAME --role ROLE`, `token list` or `token revoke NAME`")
    return _create(file, session, options) if creates else _revoke(file, options.name)


def key(_session: Session, options: argparse.Namespace) -> None:
    """Generate a key. It is appended, so that during a rotation all nodes accept it before any signs with it."""
    if options.what != "generate":
        raise BadUsage("expected `key generate`")
    if options.file is None:
        print(generate_key())
        return
    text = _read(options.file) if options.file.exists() else ""
    if text and not text.endswith("\n"):
        text += "\n"
    _write(options.file, f"{text}{generate_key()}\n")
    print(f"added to {options.file}; {SAME_EVERYWHERE}", file=sys.stderr)


def _create(file: Path, session: Session, arguments: argparse.Namespace) -> None:
    text = _read(file) if file.exists() else ""
    allowed = tuple(arguments.roles_allowed)
    token, entry = make_token(arguments.name, arguments.role, arguments.ttl, roles_allowed=allowed)
    together = "".join([text, "" if not text or text.endswith("\n") else "\n", entry])
    count_after = len(_parse(together, str(file)).value)
    count_before = len(_parse(text, str(file)).value) if text.strip() else 0
    if count_after != count_before + 1:
        raise BadUsage(f"{file}:1:1: cannot append to this list; write it as `- {{name: …}}` lines")
    _write(file, together)
    if session.json:
        print_json({"name": arguments.name, "role": arguments.role, "token": token})
    else:
        print(token)
    print(f"added to {file}; {SAME_EVERYWHERE}", file=sys.stderr)


def _list(file: Path, session: Session) -> None:
    entries = _parse(_read(file), str(file)).value
    if session.json:
        print_json(
            [{"name": entry.name, "role": entry.role, "expires": entry.expires, "roles-allowed": entry.roles_allowed}
             for entry in entries]
        )  # fmt: skip
        return
    rows = [(entry.name, entry.role, entry.expires or "never", joined(entry.roles_allowed)) for entry in entries]
    print_table(("NAME", "ROLE", "EXPIRES", "ROLES ALLOWED"), rows)


def _revoke(file: Path, name: str) -> None:
    text = _read(file)
    before = _parse(text, str(file))
    if all(entry.name != name for entry in before.value):
        raise BadUsage(
            f"{file}: no token named `{name}`; known: {joined(sorted({entry.name for entry in before.value}))}"
        )
    remaining = without(text, before, name)
    kept = tuple(entry for entry in before.value if entry.name != name)
    if (_parse(remaining, str(file)).value if remaining.strip() else ()) != kept:
        raise BadUsage(f"{file}:1:1: entries share a line, so nothing was removed; delete `{name}` by hand")
    _write(file, remaining)
    print(f"removed from {file}; {SAME_EVERYWHERE}", file=sys.stderr)


def without(text: str, entries: Entries, name: str) -> str:
    """Remove the entries of `name` from the text, keeping all other lines as they are."""
    lines = text.splitlines(keepends=True)
    starts = [entries.at(number).line - 1 for number in range(len(entries.value))]
    ends = [*starts[1:], len(lines)]
    gone = {
        line
        for entry, start, end in zip(entries.value, starts, ends, strict=True)
        if entry.name == name
        for line in range(start, end)
    }
    return "".join(line for number, line in enumerate(lines) if number not in gone)


def _read(file: Path) -> str:
    return read_private_file(file, bytes_max=FILE_BYTES_MAX, refused=TokensFileError).decode()


def _parse(text: str, file: str) -> Entries:
    return load(text.encode(), file, tuple[TokenEntry, ...], VERWALTER)


def _write(file: Path, text: str) -> None:
    """Write atomically, readable by the owner only. Root keeps the owner, or the daemon could no longer read it."""
    try:
        old = file.stat() if os.geteuid() == 0 and file.exists() else None
        write_whole(file, text.encode(), mode=0o600, durable=True, owner=(old.st_uid, old.st_gid) if old else None)
    except OSError as error:
        raise BadUsage(f"{file}: {error.strerror}") from error
