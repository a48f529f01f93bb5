"""Complete the parsed options of a released caller, which lack the flags that were added later."""

from argparse import Namespace
from typing import Any


def _with_defaults(options: Any, **defaults: object) -> Any:
    if all(hasattr(options, name) for name in defaults):
        return options
    given = {name: getattr(options, name) for name in dir(options) if not name.startswith("_")}
    return Namespace(**(defaults | given))


def for_switch(options: Any) -> Any:
    return _with_defaults(options, keep_going=False)


def for_restore(options: Any) -> Any:
    return _with_defaults(options, before=None, scope=None, allow_empty=False, dry_run=False, yes=True)


def for_load(options: Any) -> Any:
    return _with_defaults(options, yes=True)


def for_update(options: Any) -> Any:
    return _with_defaults(options, strict=False, yes=False)
