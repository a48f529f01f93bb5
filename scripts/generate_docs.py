"""Refresh the generated parts of the pages in docs/: `make docs-generate`.

The text is committed, so that each page reads whole as Markdown. A part lies between two comments, the first of which
names a function of `GENERATORS` and its arguments:

    <!-- generated: help manor deploy -->
    <!-- end -->
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import pkgutil
import re
import shlex
import typing
from collections.abc import Callable, Iterator
from importlib.metadata import distribution
from pathlib import Path
from typing import Any, Literal, NamedTuple
from unittest import mock

import msgspec

from manor.cli import SUBCOMMANDS
from manor.config.units import ParseIn, format_duration, parse_size
from manor.deploy.compose.keys import ROWS, Treatment
from manor.model.updates.decision import Action, Data, Setting, Stage, decide
from manor.verwalter.api.certificates import CertificateHandlers
from manor.verwalter.api.env import EnvHandlers
from manor.verwalter.api.openapi import build_document
from manor.verwalter.api.routes import routes

DOCS = Path(__file__).parents[1] / "docs"
PART = re.compile(r"^<!-- generated: ([^\n]+) -->\n(.*?)^<!-- end -->$", re.MULTILINE | re.DOTALL)
HELP_COLUMNS = 96


class Part(NamedTuple):
    page: Path
    text: str


def command_help(part: Part, program: str, command: str | None = None) -> str:
    """Return a program's help, or that of a command of `manor` and its subcommands."""
    if command is None:
        return _help_block(program)
    blocks = [f"### `{program} {command}`", _help_block(program, command)]
    main = pkgutil.resolve_name(SUBCOMMANDS[command][0])
    for subcommand in getattr(main, "subcommands", ()):
        blocks += [f"#### `{program} {command} {subcommand.name}`", _help_block(program, command, subcommand.name)]
    return "\n\n".join(blocks)


def _help_block(program: str, *words: str) -> str:
    main = distribution("manor").entry_points[program].load()
    with (
        mock.patch.dict(os.environ, COLUMNS=str(HELP_COLUMNS)),
        contextlib.redirect_stdout(io.StringIO()) as output,
        contextlib.suppress(SystemExit),
    ):
        main([*words, "--help"])
    if not output.getvalue():
        raise ValueError(f"`{shlex.join([program, *words])} --help` printed nothing")
    return _code_block("text", output.getvalue())


def compose_keys(_part: Part, *treatments: str) -> str:
    """Return a table of the Compose keys with these treatments."""
    wanted = [Treatment[name] for name in treatments]
    table = ["| Key | In manor |", "|---|---|"]
    for row in ROWS:
        if row.treatment in wanted:
            keys = ", ".join(f"`{key}`" for key in row.keys.split())
            note = " (not in `manor up`)" if row.treatment is Treatment.CLUSTER_ONLY else ""
            table.append(f"| {keys} | {row.text}{note} |")
    return "\n".join(table)


def included_file(part: Part, path: str, start: str = "", end: str | None = None) -> str:
    """Return a file as a code block, from the text `start` until before the text `end`."""
    file = part.page.parent / path
    text = file.read_text()
    text = text[text.index(start) :]
    if end is not None:
        text = text[: text.index(end)]
    return _code_block(file.suffix.removeprefix("."), text)


def _code_block(language: str, text: str) -> str:
    return f"```{language}\n{text.rstrip()}\n```"


def page_list(part: Part, caption: str, *names: str) -> str:
    """Return links to pages, by their titles. Sphinx takes its navigation from these lists."""
    lines = [f"**{caption}**", ""] if caption else []
    for name in names:
        title = (part.page.parent / f"{name}.md").read_text().partition("\n")[0].removeprefix("# ")
        lines.append(f"- [{title}]({name}.md)")
    return "\n".join(lines)


def option_defaults(part: Part, struct: str, coverage: Literal["all", "some"] = "all") -> str:
    """Fill in the defaults of a table that describes every option of a config struct.

    The other columns are written by hand, and so is a default in italics. With `some`, the table may leave out
    options, for a struct that also has fields which only manor writes.
    """
    defaults = dict(_declared_options(pkgutil.resolve_name(struct)))
    header, rule, *rows = part.text.splitlines()
    table = [header, rule]
    described: list[str] = []
    for row in rows:
        _, label, default, description = row.split("|", 3)
        names = [name.replace("_", "-") for name in re.findall("`(.+?)`", label)]
        if unknown := [name for name in names if name not in defaults]:
            raise ValueError(f"{struct} has no option {', '.join(unknown)}")
        described += names
        if not default.strip().startswith("*"):
            default = f" {_default_cell([defaults[name] for name in names])} "
        table.append(f"|{label}|{default}|{description}")
    missing = [option for option in defaults if not any(_overlap(option, name) for name in described)]
    if missing and coverage != "some":
        raise ValueError(f"no row describes {', '.join(missing)} of {struct}")
    return "\n".join(table)


def _overlap(first: str, second: str) -> bool:
    """Return whether two dotted names are equal, or one is a section that contains the other."""
    return f"{first}.".startswith(f"{second}.") or second.startswith(f"{first}.")


def _default_cell(defaults: list[str]) -> str:
    shown = defaults[:1] if len(set(defaults)) == 1 else defaults
    return ", ".join(default if default in ("none", "required") else f"`{default}`" for default in shown)


def _declared_options(struct: type[msgspec.Struct], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the name and default of each option, and of those below it, as they are written in a file."""
    types = typing.get_type_hints(struct, include_extras=True)
    for field in msgspec.structs.fields(struct):
        name = prefix + field.encode_name.replace("_", "-")
        default = field.default if field.default is not msgspec.NODEFAULT else None
        if isinstance(default, msgspec.Struct) and type(default) is types[field.name]:
            yield name, "none"
            yield from _declared_options(type(default), f"{name}.")
        else:
            yield name, "required" if field.required else _format_default(default, types[field.name])


def _format_default(value: Any, annotation: Any) -> str:
    parsers = getattr(annotation, "__metadata__", ())
    if value is None or value in ("", (), {}):
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and any(isinstance(parser, ParseIn) for parser in parsers):
        return format_duration(value)
    if isinstance(value, int) and any(getattr(parser, "function", None) is parse_size for parser in parsers):
        return functools.reduce(_in_larger_unit, ("Ki", "Mi", "Gi"), str(value))
    if isinstance(value, tuple):
        return f"[{', '.join(map(str, value))}]"
    return f"{value:g}" if isinstance(value, float) else str(value)


def _in_larger_unit(size: str, unit: str) -> str:
    """Turn `1024Ki` into `1Mi`."""
    number = int(size.rstrip("KMGi"))
    return f"{number // 1024}{unit}" if number % 1024 == 0 else size


_FATE_ROWS = (
    ("is working on the data", Stage.OLD_STOPPED, Data.WORKING),
    ("is still starting on a volume, and manor cannot observe all data", Stage.OLD_STOPPED, Data.UNSEEN_START),
    ("never became ready, and neither did the release before it", Stage.OLD_STOPPED, Data.NO_WAY_BACK),
    ("never became ready; the old instances still run", Stage.BESIDE_OLD, Data.CHANGED),
    ("never became ready; the old ones were stopped; no change to the data was seen", Stage.OLD_STOPPED, Data.UNKNOWN),
    ("never became ready; the old ones were stopped; a change was seen", Stage.OLD_STOPPED, Data.CHANGED),
    ("has served and is clearly worse; the project has no data", Stage.SERVED, Data.NONE),
    ("has served and is clearly worse; the schema is seen unchanged", Stage.SERVED, Data.UNCHANGED),
    ("has served and is clearly worse; the schema has changed, or is in doubt", Stage.SERVED, Data.UNKNOWN),
)
_FATE_COLUMNS = {
    "By default": Setting(),
    "`watch: auto`": Setting("auto"),
    "`watch: rollback`": Setting("rollback"),
    "`failure_action: pause`": Setting(pauses=True),
}
_FATE_WORDS = {Action.WAIT: "wait", Action.ROLL_BACK: "roll back", Action.KEEP: "keep", Action.PAUSE: "pause"}


def bad_releases(_part: Part) -> str:
    """Return the table of what becomes of a bad release, from the function that decides it."""
    lines = [f"| The new release | {' | '.join(_FATE_COLUMNS)} |", "|---" * (len(_FATE_COLUMNS) + 1) + "|"]
    for text, stage, data in _FATE_ROWS:
        words = _FATE_WORDS | ({Action.ROLL_BACK: "withdraw"} if stage is Stage.BESIDE_OLD else {})
        cells = (words[decide(stage, data, setting)] for setting in _FATE_COLUMNS.values())
        lines.append(f"| {text} | {' | '.join(cells)} |")
    return "\n".join(lines)


def api_routes(_part: Part) -> str:
    """Return the table of verwalter's routes, from its OpenAPI document."""
    # No handler runs, so a mock can stand for every component of the daemon.
    unused = mock.MagicMock()
    table = routes(unused, unused, CertificateHandlers(unused, unused), EnvHandlers(unused, unused, unused))
    lines = ["| Route | Purpose | Parameters | Token |", "|---|---|---|---|"]
    for path, methods in build_document(table)["paths"].items():
        for method, operation in methods.items():
            query = ", ".join(f"`{one['name']}`" for one in operation["parameters"] if one["in"] == "query")
            token = " or ".join(choice["token"][0] for choice in operation["security"]) or "none"
            lines.append(f"| {method.upper()} `{path}` | {operation['summary']} | {query} | {token} |")
    return "\n".join(lines)


GENERATORS: dict[str, Callable[..., str]] = {
    "api-routes": api_routes,
    "bad-releases": bad_releases,
    "compose-keys": compose_keys,
    "defaults": option_defaults,
    "file": included_file,
    "help": command_help,
    "pages": page_list,
}


def generate(page: Path) -> str:
    """Return the page with its generated parts brought up to date."""

    def refresh(match: re.Match[str]) -> str:
        kind, *arguments = shlex.split(match[1])
        text = GENERATORS[kind](Part(page, match[2].strip()), *arguments)
        return f"<!-- generated: {match[1]} -->\n\n{text}\n\n<!-- end -->"

    return PART.sub(refresh, page.read_text())


def main() -> None:
    for page in sorted(DOCS.rglob("*.md")):
        text = generate(page)
        if text != page.read_text():
            page.write_text(text)
            print(f"updated {page.relative_to(DOCS.parent)}")


if __name__ == "__main__":
    main()
