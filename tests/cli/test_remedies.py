"""The commands that messages suggest exist, and those that change a project name it."""

import argparse
import ast
import functools
import re
from pathlib import Path

import manor
from manor import cli
from manor.cli.runner import Command

SOURCE = Path(manor.__file__).parent
VALUE = "VALUE"


@functools.cache
def suggestions():
    """Return the file and the words of each `manor ...` in the source. VALUE stands for an expression."""
    found = []
    for file in SOURCE.rglob("*.py"):
        source = file.read_text()
        for node in ast.walk(ast.parse(source)) if "`manor " in source else ():
            if isinstance(node, ast.JoinedStr):
                text = "".join(part.value if isinstance(part, ast.Constant) else VALUE for part in node.values)
            elif isinstance(node, ast.Constant):
                text = str(node.value)
            else:
                continue
            commands = re.findall("`manor ([a-z][^`|]*)[`|]", text)
            found += [(str(file.relative_to(SOURCE)), command.split()) for command in commands]
    assert len(found) > 300
    return found


@functools.cache
def parser_of(name):
    command = cli._load(name)
    return command.parser() if isinstance(command, Command) else None


def unknown_word(words):
    """Return the first subcommand or option that does not exist."""
    name, *arguments = [word.removesuffix(VALUE) or VALUE for word in words]
    if name not in cli.SUBCOMMANDS:
        return name
    parser = parser_of(name)
    for word in arguments if parser is not None else ():
        groups = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
        if word.startswith("-"):
            if word.partition("=")[0] not in parser._option_string_actions:
                return word
        elif groups and word != VALUE:
            if word not in groups[0].choices:
                return word
            parser = groups[0].choices[word]
        elif name in ("exec", "run"):  # the rest is the container's
            break
    return None


def test_suggested_commands_and_options_exist():
    assert unknown_word(["volumes", "move", "data", "--fast"]) == "--fast"
    assert [(file, words) for file, words in suggestions() if unknown_word(words)] == []


def test_a_suggested_change_names_its_project():
    """Otherwise, following the advice of `manor -p staging ...` would change production."""
    changes = ("stop", "start", "restart", "scale", "kill", "rollback", "down", "maintenance")
    concrete = [(file, words) for file, words in suggestions() if words[0] in changes and VALUE in words]
    assert concrete
    assert [(file, words) for file, words in concrete if "-p" not in words] == []
