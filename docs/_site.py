"""A Sphinx extension that adds what plain Markdown cannot express: navigation, and pictures for dark mode."""

import re
import shlex
from functools import partial
from pathlib import Path

from sphinx.application import Sphinx

_PAGE_LIST = re.compile(r"^<!-- generated: pages ([^\n]+) -->$.*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
_PICTURE = re.compile(r"^!\[(.+)\]\((\S+)\.png\)$", re.MULTILINE)


def _toctree(page_list: re.Match[str]) -> str:
    caption, *names = shlex.split(page_list[1])
    options = [f":caption: {caption}"] if caption else []
    return "\n".join(["```{toctree}", ":maxdepth: 1", *options, *names, "```"])


def _themed_picture(directory: Path, picture: re.Match[str]) -> str:
    description, stem = picture.groups()
    if not (directory / f"{stem}-dark.png").exists():
        return picture[0]
    return f"{picture[0]}{{.only-light}}\n![{description}]({stem}-dark.png){{.only-dark}}"


def _adapt_page(app: Sphinx, name: str, source: list[str]) -> None:
    text = _PAGE_LIST.sub(_toctree, source[0])
    source[0] = _PICTURE.sub(partial(_themed_picture, Path(app.srcdir, name).parent), text)


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("source-read", _adapt_page)
    return {"parallel_read_safe": True}
