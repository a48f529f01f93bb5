"""Parse Compose's one-line notations: ports, mounts, devices, commands, sizes and durations.

Each function raises ValueError with the cause and a remedy.
"""

from __future__ import annotations

import ipaddress
import posixpath
import re
from typing import Final

from manor.config.errors import shortened
from manor.config.file_modes import read_digits
from manor.deploy.compose.parser.model import Bytes, Data, FileMode, Seconds

_NUMBER: Final = r"(?:[0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})"
_SPAN: Final = rf"({_NUMBER})(ns|us|µs|ms|s|m|h|d|w)"
_SECONDS: Final = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}
_WORD_PART: Final = r"""'[^']*'|"(?:\\.|[^"\\])*+"|`[^`]*`|\$\([^()]*\)|\\.|[^ \t\r\n'"\\;&|<>]"""
_WORD: Final = re.compile(rf"[ \t\r\n]*+((?:{_WORD_PART})+)", re.DOTALL)
_PROPAGATIONS: Final = ("private", "rprivate", "shared", "rshared", "slave", "rslave")


def parse_bytes(text: str) -> Bytes:
    """Parse a size. `64m`, `64mb` and `64MiB` are all 64 × 1024² bytes; `-1` is unlimited."""
    match = re.fullmatch(rf"({_NUMBER}|-1$) ?(?:([kmgtp])(?:i?b)?|b)?", text.lower())
    if match is None:
        raise ValueError(f"`{shortened(text)}` is not a size; write for example `512m` or `1.5g`")
    return Bytes(float(match[1]) * 1024 ** " kmgtp".index(match[2] or " "))


def parse_duration(text: str) -> Seconds:
    if text != "0" and not re.fullmatch(f"(?:{_SPAN})+", text):
        raise ValueError(f"`{shortened(text)}` is not a duration; write it with a unit, such as `30s` or `1m30s`")
    return Seconds(sum(float(number) * _SECONDS[unit] for number, unit in re.findall(_SPAN, text)))


def parse_boolean(text: str) -> bool:
    if text.lower() not in ("true", "yes", "y", "on", "false", "no", "n", "off"):
        raise ValueError(f"`{shortened(text)}` is not a boolean; write `true` or `false`")
    return text.lower() in ("true", "yes", "y", "on")


def parse_integer(text: str) -> int:
    if not re.fullmatch("[-+]?[0-9][0-9_]{0,24}", text):
        raise ValueError(f"`{shortened(text)}` is not an integer; write digits only")
    return int(text.replace("_", ""))


def parse_number(text: str) -> float:
    if not re.fullmatch(_NUMBER, text):
        raise ValueError(f"`{shortened(text)}` is not a number; write for example `0.5`")
    return float(text)


def parse_mode(text: str) -> FileMode:
    if not re.fullmatch("(0o)?[0-9]{1,5}", text):
        raise ValueError(f"`{shortened(text)}` is not a file mode; write for example `0o440`")
    return FileMode(read_digits(text.replace("o", ""), prefer_octal=False))


def parse_command(text: str) -> tuple[list[str], str]:
    """Split into words by Docker Compose's rules. Also returns the rest from a shell operator on, which it drops.

    Unlike in a shell, a backslash escapes any character in double quotes too, and `$(…)` stays part of one word.
    """
    words: list[str] = []
    offset = 0
    while word := _WORD.match(text, offset):
        if word[1].isdecimal() and text.startswith(">", word.end()):  # `2>file`
            return words, text[word.start(1) :]
        words.append("".join(map(_unquoted, re.findall(_WORD_PART, word[1], re.DOTALL))))
        offset = word.end()
    rest = text[offset:].strip()
    if rest.startswith(("'", '"', "\\")):
        raise ValueError("the command has an unclosed quote or ends in `\\`; fix it, or write it as a list")
    return words, rest


def _unquoted(part: str) -> str:
    if part[0] == "'":
        return part[1:-1]
    inner = part[1:-1] if part[0] == '"' else part
    return re.sub(r"(?s)\\(.)", lambda escape: {"n": "\n", "t": "\t"}.get(escape[1], escape[1]), inner)


def parse_port_range(text: str) -> range:
    match = re.fullmatch("([0-9]{1,5})(?:-([0-9]{1,5}))?", text)
    if match is None or not int(match[1]) <= int(match[2] or match[1]) <= 65535:
        raise ValueError(f"`{shortened(text)}` is not a port; write a number up to 65535, or a range such as `80-90`")
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def parse_address(text: str) -> str:
    address = text.removeprefix("[").removesuffix("]")
    try:
        ipaddress.ip_address(address)
    except ValueError:
        raise ValueError(f"`{shortened(text)}` is not an IP address; write for example `127.0.0.1`") from None
    return address


def parse_ports(text: str) -> list[Data]:
    """Parse `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, with one result for each port of a target range."""
    mapping, _, protocol = text.partition("/")
    address, published, target = ["", "", *mapping.rsplit(":", 2)][-3:]
    shared = {"protocol": protocol.lower() or "tcp"} | ({"host_ip": parse_address(address)} if address else {})
    if shared["protocol"] not in ("tcp", "udp", "sctp"):
        raise ValueError(f"unknown protocol `{shortened(protocol)}`; write `tcp` or `udp`")
    targets = parse_port_range(target)
    if not published:
        return [{"target": port, **shared} for port in targets]
    outside = parse_port_range(published)
    if len(outside) == len(targets):
        return [{"target": port, "published": str(at), **shared} for at, port in zip(outside, targets, strict=True)]
    if len(targets) > 1:
        raise ValueError(f"the ranges `{published}` and `{target}` differ in length; make them equal")
    return [{"target": targets[0], "published": published, **shared}]


def parse_mount(text: str) -> Data:
    """Parse `[SOURCE:]TARGET[:OPTIONS]`. A source that starts with `.`, `/` or `~` is a path, any other a volume."""
    parts = text.split(":")
    if len(parts) > 3 or not all(parts):
        raise ValueError(f"`{shortened(text)}` is not a mount; write `SOURCE:/target` or `SOURCE:/target:ro`")
    if len(parts) == 1:
        return {"type": "volume", "target": posixpath.normpath(text), "volume": {}}
    kind = "bind" if text[0] in "./~" else "volume"
    mount: Data = {"type": kind, "source": parts[0], "target": posixpath.normpath(parts[1]), kind: {}}
    for option in parts[2].split(",") if len(parts) == 3 else ():
        if option in ("ro", "rw"):
            mount["read_only"] = option == "ro"
        elif option == "nocopy":
            mount["volume"] = {"nocopy": True}
        elif option in ("z", "Z", *_PROPAGATIONS):
            mount.setdefault("bind", {})["propagation" if option in _PROPAGATIONS else "selinux"] = option
        elif option not in ("cached", "delegated", "consistent"):
            raise ValueError(f"unknown mount option `{shortened(option)}`; write `ro`, `rw` or `nocopy`")
    return mount


def parse_device(text: str) -> Data:
    source, target, permissions = [*text.split(":"), "", ""][:3]
    return {"source": source, "target": target or source, "permissions": permissions or "rwm"}
