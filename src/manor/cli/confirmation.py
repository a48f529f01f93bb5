"""The question before a command that deletes or replaces something."""

from __future__ import annotations

import sys

from manor.config.errors import ManorError


def confirm(
    effect: str = "", *, refusal: str | None, to_type: str | None = None, error: type[ManorError] = ManorError
) -> None:
    """Ask on a terminal, and raise `error` unless the user agrees. Without one, raise `refusal` if there is one."""
    if not sys.stdin.isatty():
        if refusal is not None:
            raise error(refusal)
        return
    sys.stdout.flush()
    question = f"Type `{to_type}` to continue: " if to_type else "Continue? [y/N] "
    print(f"{effect}\n{question}".lstrip(), end="", file=sys.stderr, flush=True)
    if input().strip().lower() not in ([to_type.lower()] if to_type else ["y", "yes"]):
        raise error("not confirmed; nothing was changed")
