"""A mypy plugin that rejects a msgspec struct where a dataclass is needed. mypy takes one for the other."""

from collections.abc import Callable

from mypy.plugin import FunctionContext, Plugin
from mypy.types import Instance, Type, get_proper_type

_FUNCTIONS = ("dataclasses.replace", "dataclasses.asdict", "dataclasses.astuple", "dataclasses.fields")


def _check(call: FunctionContext) -> Type:
    given = get_proper_type(call.arg_types[0][0])
    if isinstance(given, Instance) and given.type.has_base("msgspec.Struct"):
        call.api.fail(f"{given.type.name} is no dataclass; use `msgspec.structs`", call.context)
    return call.default_return_type


class _Plugin(Plugin):
    def get_function_hook(self, fullname: str) -> Callable[[FunctionContext], Type] | None:
        return _check if fullname in _FUNCTIONS else None


def plugin(_version: str) -> type[Plugin]:
    return _Plugin
