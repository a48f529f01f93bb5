"""Sphinx directives for the reference: `help` shows a command's help, `options` a config struct's fields.

    ```{options} manor.lithos.formats.master_config:MasterConfig
    sandboxes-dir, processes-dir: beside this file
    syslog-facility = off: none but `master.log`
    ```

A row names related options and describes them; `= TEXT` replaces the default taken from the struct. A missing or
unknown option is an error, so the table always matches the code.
"""

from __future__ import annotations

import functools
import importlib
import os
import subprocess
import sys
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
from docutils import nodes
from docutils.statemachine import StringList
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from manor.compose.keys import ROWS, Treatment
from manor.config.units import ParseIn, format_duration, parse_size


class Help(SphinxDirective):
    required_arguments = 1
    final_argument_whitespace = True

    def run(self) -> list[nodes.Node]:
        name, *words = self.arguments[0].split()
        program = Path(sys.executable).with_name(name)
        outcome = subprocess.run(
            [program, *words, "--help"], env=os.environ | {"COLUMNS": "96"}, capture_output=True, text=True
        )
        if outcome.returncode != 0:
            raise self.error(f"`{self.arguments[0]} --help` ended with {outcome.returncode}: {outcome.stderr.strip()}")
        text = outcome.stdout.rstrip()
        return [nodes.literal_block(text, text, language="text")]


class Options(SphinxDirective):
    required_arguments = 1
    has_content = True

    def run(self) -> list[nodes.Node]:
        module, _, name = self.arguments[0].partition(":")
        options = dict(declared(getattr(importlib.import_module(module), name)))
        table, named = ["| Option | Default | Description |", "|---|---|---|"], set()
        for line in self.content:
            head, _, text = line.partition(": ")
            names, _, words = head.rstrip(":").partition(" = ")
            defaults = []
            for option in names.split(", "):
                if option not in options:
                    raise self.error(f"{name} has no option `{option}`; it has {', '.join(options)}")
                named.add(option)
                defaults.append(options[option])
            if len(set(defaults)) == 1:
                del defaults[1:]
            shown = words or ", ".join(one if one in PLAIN else f"`{one}`" for one in defaults)
            table.append(f"| {', '.join(f'`{option}`' for option in names.split(', '))} | {shown} | {text} |")
        told = [option for option in options if any(f"{option}.".startswith(f"{one}.") for one in named)]
        if missing := [one for one in options if not any(f"{other}.".startswith(f"{one}.") for other in told)]:
            raise self.error(f"{name}: no row describes {', '.join(missing)}")
        return parsed(self, table)


class ComposeKeys(SphinxDirective):
    """The Compose keys with the named treatments."""

    required_arguments = 1
    final_argument_whitespace = True

    def run(self) -> list[nodes.Node]:
        treatments = [Treatment[name] for name in self.arguments[0].split()]
        table = ["| Key | In manor |", "|---|---|"]
        for row in ROWS:
            if row.treatment in treatments:
                note = " (not in `manor up`)" if row.treatment is Treatment.CLUSTER_ONLY else ""
                table.append(f"| {', '.join(f'`{key}`' for key in row.keys.split())} | {row.text}{note} |")
        return parsed(self, table)


def parsed(directive: SphinxDirective, lines: list[str]) -> list[nodes.Node]:
    place = nodes.container()
    directive.state.nested_parse(StringList(lines, directive.arguments[0]), directive.content_offset, place)
    return place.children


PLAIN = ("none", "required")


def declared(of: type[msgspec.Struct], above: str = "") -> Iterator[tuple[str, str]]:
    """Name and default of each option, and of those below it, as they are written in a file."""
    types = typing.get_type_hints(of, include_extras=True)
    for field in msgspec.structs.fields(of):
        name = above + field.encode_name.replace("_", "-")
        default = field.default if field.default is not msgspec.NODEFAULT else None
        if isinstance(default, msgspec.Struct) and type(default) is types[field.name]:
            below = list(declared(type(default), f"{name}."))
            yield name, "none"
            yield from below
        else:
            yield name, "required" if field.required else written(default, types[field.name])


def written(value: Any, kind: Any) -> str:
    """A default as a person would write it."""
    ways = getattr(kind, "__metadata__", ())
    if value is None or value in ("", (), {}):
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and any(isinstance(way, ParseIn) for way in ways):
        return format_duration(value)
    if isinstance(value, int) and any(getattr(way, "function", None) is parse_size for way in ways):
        return functools.reduce(larger, ("Ki", "Mi", "Gi"), str(value))
    if isinstance(value, tuple):
        return f"[{', '.join(map(str, value))}]"
    return f"{value:g}" if isinstance(value, float) else str(value)


def larger(size: str, unit: str) -> str:
    """`1024Ki` -> `1Mi`"""
    number = int(size.rstrip("KMGi"))
    return f"{number // 1024}{unit}" if number % 1024 == 0 else size


def setup(app: Sphinx) -> dict[str, bool]:
    app.add_directive("help", Help)
    app.add_directive("options", Options)
    app.add_directive("compose-keys", ComposeKeys)
    return {"parallel_read_safe": True}
