"""Names: which are valid for sandboxes, processes and volumes, and how messages name nodes and instances."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_SLOTTED_INSTANCE: Final = re.compile(r"(?P<service>.+)-[ab](-(?P<port_index>[0-9]+))?\.(?P<index>[0-9]+)")


def is_plain_name(name: str) -> bool:
    return PLAIN_NAME.fullmatch(name) is not None


def is_volume_key(key: str) -> bool:
    """Return whether a text is `SANDBOX/NAME` or `SANDBOX/NAME@NODE`, and so is safe as a path."""
    return re.fullmatch(rf"{PLAIN_NAME.pattern}/{PLAIN_NAME.pattern}(@[A-Za-z0-9_.-]{{1,190}})?", key) is not None


def name_nodes(hosts: Iterable[str], singular: str = "", plural: str = "") -> str:
    """Return `a is`, `a and b are` or `30 nodes (a, b, c, ...) are`; the verb is optional."""
    *others, last = sorted(set(hosts))
    if not others:
        return f"{last} {singular}".rstrip()
    if len(others) < 3:
        return f"{', '.join(others)} and {last} {plural}".rstrip()
    return f"{len(others) + 1} nodes ({', '.join(others[:3])}, ...) {plural}".rstrip()


def service_of_instance(instance: str) -> str:
    """Return `shop/web` for `shop/web-a.0`."""
    return name_instance(instance).rpartition(".")[0]


def name_instance(instance: str) -> str:
    """Return the name that users see for one of lithos, with or without its sandbox.

    `shop/web-a.0` and its successor `shop/web-b.0` are both `shop/web.0`, and `shop/cmd.migrate` is `shop/migrate`.
    """
    sandbox, slash, name = instance.rpartition("/")
    if name.startswith("cmd."):
        name = name.removeprefix("cmd.")
    elif match := _SLOTTED_INSTANCE.fullmatch(name):
        name = f"{match['service']}.{match['port_index'] or match['index']}"
    return sandbox + slash + name
