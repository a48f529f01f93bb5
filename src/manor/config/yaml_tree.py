"""Build a tree of nodes from libyaml's events, enforcing limits on size and depth.

Theory of operation. libyaml's own composer recurses and crashes on deep nesting, and PyYAML's knows no bounds, so only
libyaml's flat stream of events is used. Open collections stand on a list; each finished node carries its size and
height with aliases expanded, which are known without expanding anything: an alias is its target once more. So a file
that would unfold to a billion nodes is refused at the alias that crosses the bound, after a few hundred bytes.

What the dialect allows is resolved as soon as a collection ends: `<<` and `!*Unpack` here, `!*Include` and its kin
by the `Includes` of the caller. Readers of options never see them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final, Protocol

from yaml import (
    AliasEvent,
    DocumentStartEvent,
    MappingStartEvent,
    ScalarEvent,
    SequenceStartEvent,
    StreamEndEvent,
    YAMLError,
)
from yaml._yaml import CParser

from manor.config.dialect import DEPTH_MAX, Dialect
from manor.config.errors import Position
from manor.config.invisible_characters import INVISIBLE, MISPLACED, describe, with_ordinary_spaces
from manor.config.nodes import Broken, Mapping, Node, Scalar, Sequence
from manor.config.problem_log import NodeBudget, ParseAborted, Report
from manor.config.syntax_errors import TOO_DEEP, Lines, decoded, syntax_problem, without_surrogate_escapes

# The number is limited, because libyaml compares each directive with all earlier ones.
TAG_DIRECTIVES_MAX: Final = 100
INCLUDE_TAGS: Final = ("!*Include", "!*IncludeSeq", "!*IncludeMap")
# This stands for an anchor whose node has not ended yet.
_OPEN: Final = Scalar("", 1, 1, None, "", True)


class Includes(Protocol):
    """The resolver of `!*Include` tags."""

    def include(self, at: Scalar, budget: NodeBudget) -> Node: ...


def compose(
    text: bytes,
    file: str,
    dialect: Dialect,
    report: Report,
    budget: NodeBudget,
    includes: Includes | None = None,
    *,
    first_document_only: bool = False,
) -> Node:
    """Build the node tree of a single-document file. An empty file is null.

    Raises:
        ParseAborted: invalid YAML or an exceeded limit. Other problems are added to the report.
    """
    source, decode_error = decoded(text, file)
    if decode_error is not None:
        raise report.stop(*decode_error, kind="Decode Error")
    lines = Lines(source, file)
    if source.count("%TAG") > TAG_DIRECTIVES_MAX:
        what = f"more than {TAG_DIRECTIVES_MAX} `%TAG` directives; leave them out, nothing here needs them"
        raise report.stop(Position(file, 1, 1), what, code="TooLarge")
    told = len(report.problems)
    try:
        return _Composer(source, lines, file, dialect, report, budget, includes).document(first_document_only)
    except YAMLError as error:
        readable = without_surrogate_escapes(source, error)
        # The second pass would report these problems again.
        del report.problems[told:]
        # JSON escapes characters outside the BMP as surrogate pairs, which YAML does not accept.
        if readable is not None:
            try:
                lines = Lines(readable, file)
                composer = _Composer(readable, lines, file, dialect, report, budget, includes)
                return composer.document(first_document_only)
            except YAMLError as another:
                error = another
        at, what = syntax_problem(error, lines)
        raise report.stop(*(_invisible_cause(source, at, dialect) or (at, what))) from None


def _invisible_cause(source: str, error_at: Position, dialect: Dialect) -> tuple[Position, str] | None:
    """Blame the nearest invisible character for a syntax error, if the parser gets further without those."""
    cleaned, file = with_ordinary_spaces(source), error_at.file
    if cleaned == source:
        return None
    try:
        compose(cleaned.encode(), file, dialect, Report(dialect, None), NodeBudget())
    except ParseAborted as stop:
        if stop.problem.at.line <= error_at.line:
            return None
    for number, line in reversed(list(enumerate(source.split("\n")[: error_at.line], 1))):
        if found := re.search(INVISIBLE, line):
            return Position(file, number, found.start() + 1), describe(found[0])
    return None


class _Composer:
    def __init__(
        self,
        source: str,
        lines: Lines,
        file: str,
        dialect: Dialect,
        report: Report,
        budget: NodeBudget,
        includes: Includes | None,
    ) -> None:
        self._next: Callable[[], Any] = CParser(source).get_event
        self._lines = lines
        self._file = file
        self._dialect = dialect
        self._report = report
        self._budget = budget
        self._includes = includes
        # Tags with this prefix are resolved here. No tag begins with a null character.
        self._directive = "\0" if dialect.plain_data else "!*"

    def document(self, first_document_only: bool) -> Node:
        # The first event is the start of the stream.
        self._next()
        event = self._next()
        if type(event) is StreamEndEvent:
            return Scalar(self._file, 1, 1, None, "", True)
        root = self._root()
        # The next event is the end of the document.
        self._next()
        if not first_document_only:
            event = self._next()
            if type(event) is DocumentStartEvent:
                at = self._lines.position(event.start_mark)
                raise self._report.stop(at, "a second document begins here; one file holds one document")
        return root

    def _root(self) -> Node:
        """Process a document's events in one pass. This is the hot loop, so it uses local variables."""
        next_event, file, place = self._next, self._file, self._lines.place
        anchors: dict[str, Node] = {}
        open_nodes: list[Sequence | Mapping] = []
        open_children: list[list[Node]] = []
        open_anchors: list[str | None] = []
        while True:
            event = next_event()
            kind = type(event)
            line, column = place(event.start_mark)
            node: Node
            if kind is ScalarEvent:
                node = Scalar(file, line, column, event.tag, event.value, not event.style)
                self._budget.nodes_left -= 1
                if node.plain and not node.text.isascii():
                    self._note_invisible(node)
                if event.anchor:
                    anchors[event.anchor] = node
                if event.tag is not None and event.tag.startswith(self._directive):
                    node = self._directive_scalar(node)
                    if event.anchor:
                        anchors[event.anchor] = node
                    if len(open_nodes) + node.height > DEPTH_MAX:
                        raise self._too_deep(node.at)
            elif kind is AliasEvent:
                node = self._aliased(event.anchor, anchors, Position(file, line, column), len(open_nodes))
            elif kind is SequenceStartEvent or kind is MappingStartEvent:
                if len(open_nodes) >= DEPTH_MAX:
                    raise self._too_deep(Position(file, line, column))
                opened: Sequence | Mapping
                if kind is SequenceStartEvent:
                    opened = Sequence(file, line, column, event.tag, [])
                else:
                    opened = Mapping(file, line, column, event.tag, [])
                open_nodes.append(opened)
                open_children.append([])
                open_anchors.append(event.anchor)
                if event.anchor:
                    anchors[event.anchor] = _OPEN
                continue
            else:
                # The event is the end of a collection.
                ended, children, anchor = open_nodes.pop(), open_children.pop(), open_anchors.pop()
                node = self._ended(ended, children)
                if anchor:
                    anchors[anchor] = node
            if self._budget.nodes_left < 0:
                self._budget.spend(0, node.at, self._report)
            if not open_children:
                return self._misplaced(node) if node.tag == "!*Unpack" and not self._dialect.plain_data else node
            open_children[-1].append(node)

    def _note_invisible(self, node: Scalar) -> None:
        if found := re.search(INVISIBLE, node.text):
            cause = self._report.causes[node.file, node.line] = describe(found[0])
            if re.search(MISPLACED, node.text):
                self._report.warning(node.at, cause)

    def _aliased(self, anchor: str, anchors: dict[str, Node], at: Position, depth: int) -> Node:
        found = anchors.get(anchor)
        if found is None:
            raise self._report.stop(at, f"no anchor `&{anchor}` before this alias; check its name")
        if found is _OPEN:
            what = f"the alias `*{anchor}` is inside its own anchor; a value cannot hold itself"
            raise self._report.stop(at, what, code="BadYamlValue")
        self._budget.spend(found.size, at, self._report)
        if depth + found.height > DEPTH_MAX:
            raise self._too_deep(at)
        return found

    def _ended(self, node: Sequence | Mapping, children: list[Node]) -> Node:
        """Build a collection's node from its completed children."""
        self._budget.spend(1, node.at, self._report)
        node.size = 1 + sum([child.size for child in children])
        node.height = 1 + max([child.height for child in children], default=0)
        directive = node.tag is not None and node.tag.startswith(self._directive)
        if isinstance(node, Mapping):
            self._pair(node, children)
            return self._misplaced(node) if directive else node
        node.items = children
        if any(child.tag == "!*Unpack" for child in children) and self._dialect.unpacks:
            self._unpack(node)
        return self._directive_sequence(node) if directive else node

    def _too_deep(self, at: Position) -> ParseAborted:
        return self._report.stop(at, TOO_DEEP, code="TooLarge")

    # mappings

    def _pair(self, mapping: Mapping, children: list[Node]) -> None:
        """Pair keys with values, check for duplicates and expand `<<` merges."""
        entries = mapping.entries
        first: dict[str, Scalar] = {}
        merged: list[Node] = []
        pairs = iter(children)
        for key, value in zip(pairs, pairs, strict=True):
            if type(key) is not Scalar or key.tag is not None:
                if type(key) is not Broken:
                    self._report.error(key.at, "a key must be plain text; write `name: value`", code="BadYamlKey")
                continue
            text = key.text
            earlier = first.setdefault(text, key)
            if earlier is not key:
                self._duplicate(key, earlier)
            elif text == "<<" and key.plain and not self._dialect.plain_data:
                if self._dialect.merges:
                    merged.append(value)
                else:
                    self._report.error(
                        key.at,
                        f"merge keys (`<<`) are not allowed in {self._dialect.tool}'s files; write the options out",
                    )
            else:
                entries.append((key, value))
        mapping.own = len(entries)
        if merged:
            known = {key.text for key, _ in entries}
            for value in merged:
                for source in self._merge_sources(value):
                    for entry in source.entries:
                        if entry[0].text not in known:
                            known.add(entry[0].text)
                            entries.append(entry)

    def _merge_sources(self, value: Node) -> list[Mapping]:
        if type(value) is Mapping:
            return [value]
        if type(value) is Scalar and value.null:
            return []
        if type(value) is Sequence and all(type(item) in (Mapping, Broken) for item in value.items):
            return [item for item in value.items if isinstance(item, Mapping)]
        if type(value) is not Broken:
            self._report.error(value.at, "`<<` takes a mapping or a list of mappings; write `<<: *anchor`")
        return []

    def _duplicate(self, key: Scalar, earlier: Scalar) -> None:
        text = f"the key `{key.text}` is given twice, first in line {earlier.line}; keep one of them"
        self._report.error(key.at, text, code="YamlParse")

    # `!*Unpack` and `!*Include…`

    def _unpack(self, outer: Sequence) -> None:
        items: list[Node] = []
        for item in outer.items:
            if item.tag != "!*Unpack":
                items.append(item)
            elif not isinstance(item, Sequence):
                self._report.error(item.at, "`!*Unpack` takes a list of lists; write `!*Unpack [*first, *second]`")
            else:
                for inner in item.items:
                    if isinstance(inner, Sequence):
                        items.extend(inner.items)
                    elif not (isinstance(inner, Broken) or (isinstance(inner, Scalar) and inner.null)):
                        self._report.error(
                            inner.at, "`!*Unpack` takes a list of lists; write `!*Unpack [*first, *second]`"
                        )
        outer.items = items

    def _directive_scalar(self, node: Scalar) -> Node:
        if node.tag in INCLUDE_TAGS and self._includes is not None:
            return self._includes.include(node, self._budget)
        return self._misplaced(node)

    def _directive_sequence(self, node: Sequence) -> Node:
        return node if node.tag == "!*Unpack" and self._dialect.unpacks else self._misplaced(node)

    def _misplaced(self, node: Node) -> Node:
        tool = self._dialect.tool
        if node.tag == "!*Unpack" and self._dialect.unpacks:
            text = "`!*Unpack` must be an item of a list and hold a list of lists; write `- !*Unpack [*first, *second]`"
        elif node.tag == "!*Unpack":
            text = f"`!*Unpack` is not supported in {tool} files; write the items out"
        elif node.tag in INCLUDE_TAGS and self._includes is not None:
            text = f"`{node.tag}` takes the path of a file; write `{node.tag} path`"
        elif node.tag in INCLUDE_TAGS:
            text = f"`{node.tag}`: includes are not supported in {tool} files; write the content here"
        else:
            known = [*INCLUDE_TAGS] if self._includes is not None else []
            known += ["!*Unpack"] if self._dialect.unpacks else []
            listed = ", ".join(f"`{tag}`" for tag in known) or "there are none in these files"
            text = f"unknown tag `{node.tag}`; of this kind are known: {listed}"
        self._report.error(node.at, text)
        return Broken(node.file, node.line, node.column, None)
