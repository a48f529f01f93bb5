"""Parse the rule of a Traefik router, in the syntax of v2 or v3."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

ALTERNATIVES_MAX: Final = 256
_TEXT: Final = r'`[^`]*`|"[^"\\]*"'
_TOKEN: Final = re.compile(rf"\w+\s*\((?:\s*(?:{_TEXT})\s*,?)+\s*\)|&&|\|\||\S")


class Untranslatable(ValueError):
    """A label has no equivalent. The message has the cause and a remedy."""


class Match(NamedTuple):
    """The requests for a host and a path; an empty host is any."""

    host: str = ""
    path: str = "/"
    exact: bool = False

    def covers(self, other: Match) -> bool:
        has_path = other.exact and other.path == self.path if self.exact else other.path.startswith(self.path)
        return has_path and self.host in ("", other.host)


def parse_rule(rule: str) -> list[Match]:
    """Return the rule's alternatives. Raises Untranslatable."""
    tokens = _TOKEN.findall(rule)[::-1]
    if not tokens:
        raise Untranslatable("the router has no `rule`; add one such as Host(`example.com`), or check its name")
    if tokens.count("(") > 50:
        raise Untranslatable("the rule has too many parentheses; split the router")
    matches = _any_of(tokens)
    if tokens:
        raise Untranslatable("cannot read the rule; write one such as Host(`example.com`) && PathPrefix(`/api`)")
    if not matches:
        raise Untranslatable("no request can match this rule; join alternatives with `||`, not `&&`")
    if not all(match.host for match in matches):
        raise Untranslatable("a route needs a domain; add Host(`example.com`) to each alternative of the rule")
    return list(dict.fromkeys(matches))


def matchers_of(rule: str) -> set[str]:
    """Return the names of a rule's matchers in lower case, and `!` if it negates one."""
    return set(re.findall(r"\w+|!", re.sub(_TEXT, "", rule).lower()))


def _any_of(tokens: list[str]) -> list[Match]:
    matches = _all_of(tokens)
    while tokens[-1:] == ["||"]:
        tokens.pop()
        matches += _all_of(tokens)
    return matches


def _all_of(tokens: list[str]) -> list[Match]:
    matches = _operand(tokens)
    while tokens[-1:] == ["&&"]:
        tokens.pop()
        others = _operand(tokens)
        if len(matches) * len(others) > ALTERNATIVES_MAX:
            raise Untranslatable(f"the rule has more than {ALTERNATIVES_MAX} alternatives; split the router")
        matches = [both for left in matches for right in others if (both := _intersection(left, right))]
    return matches


def _intersection(left: Match, right: Match) -> Match | None:
    host = left.host or right.host
    left = left._replace(host=host)
    right = right._replace(host=right.host or host)
    if left.covers(right):
        return right
    return left if right.covers(left) else None


def _operand(tokens: list[str]) -> list[Match]:
    token = tokens.pop() if tokens else ""
    if token == "(":
        matches = _any_of(tokens)
        if tokens and tokens.pop() == ")":
            return matches
    name = token.partition("(")[0].strip()
    texts = [text[1:-1] for text in re.findall(_TEXT, token)]
    if name.lower() in ("host", "hostheader"):
        return [Match(host=text.lower()) for text in texts]
    if name.lower() in ("path", "pathprefix"):
        return [Match(path=text, exact=name.lower() == "path") for text in texts]
    what = f"`{name[:40]}` in a rule" if texts or token == "!" else "this rule"
    raise Untranslatable(f"cannot translate {what}; use Host, Path and PathPrefix with `&&` and `||`")
