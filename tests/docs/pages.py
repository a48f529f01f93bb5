"""Read files, commands and their expected output from the manual's pages."""

import re
from collections.abc import Iterator
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
FILE = re.compile(r"^\*\*`(\S+)`\*\*\n\n(?:<!--[^\n]+\n\n)?```\w+\n(.*?)^```$", re.MULTILINE | re.DOTALL)
BLOCK = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def write_files(text: str, directory: Path) -> None:
    """Write each code block that stands below its path in bold."""
    for path, content in FILE.findall(text):
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(content)


def commands(text: str) -> Iterator[tuple[str, list[str]]]:
    """What is typed, and the lines shown below it."""
    for block in BLOCK.findall(text):
        for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            typed, *shown = part.splitlines()
            yield typed, shown


def is_shown(line: str, said: str) -> bool:
    """The same words; figures differ from day to day, and `…` stands for anything."""
    pattern = re.escape(" ".join(line.split())).replace("…", ".*").replace(r"\ ", r"\s+")
    return re.search(re.sub(r"\d+", r"\\d+", pattern), said) is not None
