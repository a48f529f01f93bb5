"""Ask for confirmation before a command deletes or replaces something."""

from __future__ import annotations

import sys

from manor.config.errors import ManorError
from manor.config.prompt import is_confirmed


def confirm(
    effect: str = "", *, refusal: str | None, to_type: str | None = None, error: type[ManorError] = ManorError
) -> None:
    """Ask on a terminal, and raise `error` unless the user agrees. Without one, raise `refusal` if there is one."""
    if not sys.stdin.isatty():
        if refusal is not None:
            raise error(refusal)
        return
    sys.stdout.flush()
    if effect:
        print(effect, file=sys.stderr)
    if not is_confirmed(lambda question: print(question, end=" ", file=sys.stderr, flush=True), to_type=to_type):
        raise error("not confirmed; nothing was changed")
