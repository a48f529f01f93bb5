"""The options that `manor volumes remove` and `manor down` share."""

from __future__ import annotations

from manor.cli.runner import Parser


def add_last_backup_option(parser: Parser) -> None:
    text = "delete a volume even if its last writes cannot be added to its continuous backup"
    parser.add_argument("--allow-failed-backup", action="store_true", help=text)
