"""Replace the step headers in a builder's output by the instructions as the user wrote them.

Neither builder prints those. buildah gets a translated Dockerfile, with more instructions than the user's. BuildKit
fills in variables, whose values may be secret. Their step numbers depend on the version and on a base image's ONBUILD,
so a header is recognized by its text. Nothing of that text is shown but its keyword.

Sources: `buildStage` in buildah's imagebuildah/executor.go; `prefixCommand` in BuildKit's dockerfile2llb/convert.go,
and its progressui/printer.go.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from manor.config.program_errors import without_middle
from manor.vagga.activity import Activity
from manor.vagga.inputs.dockerfile_syntax import KEYWORDS, ParsedDockerfile, StageLine
from manor.vagga.redaction import redact_urls

_SHOWN_CHARACTERS: Final = 100
_SAVING: Final = "saving the image"
_VARIABLE: Final = re.compile(r"\$\{[^}]*\}|\$\w+")
_PUNCTUATION: Final = re.compile(r"""[\s"'\\`{}]""")  # a builder may remove it with the variables

_BUILDAH_HEADER: Final = re.compile(
    r"(?m)^(?:\[(?P<stage>\d+)/\d+\] )?"
    rf"(?:STEP \d+(?:/\d+)?: (?P<text>(?:{'|'.join(KEYWORDS)}) .*)|COMMIT localhost/\S+)\n"
)
# A RUN may itself contain the quote and colon that end it.
_BUILDAH_ERROR: Final = re.compile(
    r'(?m)^Error: building at STEP "(?:.*(?=": (?:exit status|while running runtime))|.*?)"(?=: )'
)
_BUILDKIT_HEADER: Final = re.compile(
    r"(?m)^#(?P<vertex>\d+) \[(?:\S+/\S+ )?(?:(?P<stage>\S+) )? *\d+/\d+\] (?P<text>[A-Za-z].*)\n"
    r"|^#(?P<ended>\d+) (?:DONE\b.*|CACHED)\n"
    r"|^#\d+ (?P<export>exporting to .*)\n"
    r"|^ > \[.*\d+/\d+\] .*:\n"  # repeats the header of a step that has failed
)


class _Pattern(NamedTuple):
    """What a builder prints for a line: these pieces in order, with the values of variables between them."""

    stage: str
    line: int
    pieces: list[str]

    @classmethod
    def of(cls, source: StageLine) -> _Pattern:
        pieces = [_comparable(piece) for piece in _VARIABLE.split(redact_urls(source.text))]
        if pieces[0].startswith("from"):  # builders resolve the image's name
            return cls(source.stage, source.line, ["from", ""])
        if "<<" in source.text:  # builders add the start of a here-document
            pieces.append("")
        return cls(source.stage, source.line, pieces)

    def matches(self, text: str) -> bool:
        first, *others = self.pieces
        if not others:
            return text == first
        position = len(first)
        for piece in others[:-1]:
            if (position := text.find(piece, position)) < 0:
                return False
            position += len(piece)
        return text.startswith(first) and text[position:].endswith(others[-1])


def _comparable(text: str) -> str:
    return _PUNCTUATION.sub("", text).lower().removeprefix("onbuild")


class _Steps:
    """Finds the user's instructions, and announces each as the activity of the build with this label."""

    def __init__(self, label: str, file: str, parsed: ParsedDockerfile, lines: Iterable[StageLine]) -> None:
        self._label = label
        self._file = file
        self._written = parsed.written
        self._patterns = [_Pattern.of(line) for line in lines]
        self._seen: set[int] = set()
        self.current = ""

    def describe(self, stage: str, header: str) -> str:
        """Return the place and text of the instruction behind a header. Equal ones of a stage come in order."""
        text = _comparable(header)
        found = [index for index, one in enumerate(self._patterns) if one.stage == stage and one.matches(text)]
        if not found:  # such as a base image's ONBUILD
            keyword = re.split(r"\W", header.removeprefix("ONBUILD "))[0]
            return without_middle(f"{self._file} {keyword}", _SHOWN_CHARACTERS)
        index = next((index for index in found if index not in self._seen), found[0])
        self._seen.add(index)
        line = self._patterns[index].line
        written = " ".join(redact_urls(self._written[line]).split())
        return f"{without_middle(self._file)}:{line} {without_middle(written, _SHOWN_CHARACTERS)}"

    def announce(self, step: str) -> str:
        """Return the line that announces a step, or nothing if it is the current one."""
        if step == self.current:
            return ""
        self.current = step
        return f"{Activity(self._label, step)}\n"


class BuildahProgress:
    """Rewrites buildah's output. `rendered` is the Dockerfile that it builds."""

    def __init__(self, label: str, file: str, parsed: ParsedDockerfile, rendered: Iterable[StageLine]) -> None:
        self._steps = _Steps(label, file, parsed, rendered)

    def rewrite(self, lines: bytes) -> bytes:
        text = _BUILDAH_HEADER.sub(self._replace_header, os.fsdecode(lines))
        return os.fsencode(_BUILDAH_ERROR.sub(lambda _: f"Error: {self._steps.current}", text))

    def _replace_header(self, header: re.Match[str]) -> str:
        if header["text"]:
            return self._steps.announce(self._steps.describe(header["stage"] or "1", header["text"]))
        return self._steps.announce(_SAVING)


class BuildKitProgress:
    """Rewrites the output of `docker buildx build --progress=plain`, whose stages run in parallel."""

    def __init__(self, label: str, file: str, parsed: ParsedDockerfile) -> None:
        lines = parsed.written_lines()
        self._steps = _Steps(label, file, parsed, lines)
        self._only_stage = lines[-1].stage  # BuildKit does not name it
        self._described: dict[str, str] = {}  # by vertex; a header comes again after the output of another
        self._running: list[str] = []

    def rewrite(self, lines: bytes) -> bytes:
        return os.fsencode(_BUILDKIT_HEADER.sub(self._replace, os.fsdecode(lines)))

    def _replace(self, found: re.Match[str]) -> str:
        if vertex := found["vertex"]:
            if vertex not in self._described:
                self._described[vertex] = self._steps.describe(found["stage"] or self._only_stage, found["text"])
            if vertex not in self._running:
                self._running.append(vertex)
            return self._announce_oldest()
        if found["ended"]:
            self._running = [vertex for vertex in self._running if vertex != found["ended"]]
            return found[0] + self._announce_oldest()
        return self._steps.announce(_SAVING) if found["export"] else ""

    def _announce_oldest(self) -> str:
        """Announce the step that has been running longest, so that those of other stages do not hide it."""
        return self._steps.announce(self._described[self._running[0]]) if self._running else ""
