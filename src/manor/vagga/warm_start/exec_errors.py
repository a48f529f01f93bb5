"""Find out why a program that exists cannot be executed. Imported only after a failure.

The kernel reports a missing interpreter or dynamic loader as "No such file or directory" of the program itself.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from typing import Final, NamedTuple

from manor.host.container.plan import Plan
from manor.host.kernel import rooted_paths

HEADER_BYTES: Final = 4096
WORDS_MAX: Final = 200
SHELLS: Final = ("sh", "bash", "dash", "ash")
_LOADER: Final = re.compile(rb"/[\w./-]*/ld[\w.-]*\.so\.[0-9]+(?=\0)")
_COMMAND: Final = re.compile(r"(?m)(?:^|[;&|(])[ \t]*(?:exec +|\w+=\S* +)*((?:(?:ba)?sh|\.|source) +)?([\w./+-]+)")


class _File(NamedTuple):
    header: bytes
    executable: bool
    noexec_mount: bool


def dynamic_loader(header: bytes) -> str | None:
    """Return the loader named in the first bytes of an ELF program; None for a static one."""
    found = _LOADER.search(header) if header.startswith(b"\x7fELF") else None
    return found[0].decode() if found else None


def diagnose(plan: Plan) -> str | None:
    """Return cause and remedy if the plan's program, or one that its shell command names, cannot run."""
    program, *arguments = plan["argv"]
    candidates = [("", program)]
    if os.path.basename(program) in SHELLS and arguments:
        if arguments[0].startswith("-") and arguments[0].endswith("c"):
            candidates += _COMMAND.findall("".join(arguments[1:2]))[:WORDS_MAX]
        else:
            candidates.append((program, arguments[0]))
    for shell, name in candidates:
        file = _read(plan, name) if shell else _find(plan, name)
        if file is not None and (cause := _cause(plan, file, read_by_shell=bool(shell))):
            return f"`{name}` {cause}"
    return None


def _cause(plan: Plan, file: _File, *, read_by_shell: bool) -> str | None:
    line = file.header.partition(b"\n")[0]
    if line.startswith((b"\xef\xbb\xbf", b"\xff\xfe")):
        return "starts with a byte order mark; save it as UTF-8 without BOM"
    if line.endswith(b"\r") and b"\0" not in line:
        return "has Windows (CRLF) line endings; convert them to LF, and set `eol=lf` in .gitattributes"
    if read_by_shell:
        return None
    if file.noexec_mount:
        return "is on a file system mounted noexec; run it through its interpreter, or move the project"
    if not file.executable:
        return "is not executable (Permission denied); run `chmod +x` on it"
    if line.startswith(b"#!"):
        words = line[2:].decode(errors="replace").split()
        for name in words[:2] if words and words[0].endswith("/env") else words[:1]:
            if name.isprintable() and name[0] != "-" and _find(plan, name) is None:
                return f"needs the interpreter `{name}`, which is not in the image; install it or fix the `#!` line"
    elif (loader := dynamic_loader(file.header)) and _read(plan, loader) is None:
        return f"needs the dynamic loader `{loader}`, which is not in the image; use a build for its libc and CPU"
    return None


def _find(plan: Plan, name: str) -> _File | None:
    path = next((entry[5:] for entry in plan["environment"] if entry.startswith("PATH=")), "")
    places = [name] if "/" in name else [os.path.join(directory, name) for directory in path.split(":")]
    return next(filter(None, (_read(plan, place) for place in places)), None)


def _read(plan: Plan, name: str) -> _File | None:
    """Read the start of a container's file from outside, through the mount that provides it."""
    path = os.path.normpath(os.path.join(plan["directory"], name))
    covering = [mount for mount in plan["mounts"] if path.startswith(mount[2].rstrip("/") + "/")]
    _, source, at, _, _ = max(covering, key=lambda mount: len(mount[2]))
    if not isinstance(source, tuple):
        return None
    layers = [layer for place, _, sources in plan.get("overlays", ()) if place == source[0] for layer in sources]
    for root in [os.path.join(*layer, source[1]) for layer in layers] or [os.path.join(*source)]:
        with contextlib.suppress(OSError):
            mode = rooted_paths.stat_inside(root, path[len(at) :]).st_mode
            if stat.S_ISREG(mode):
                with open(rooted_paths.open_inside(root, path[len(at) :], os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                    noexec = not layers and bool(os.statvfs(root).f_flag & os.ST_NOEXEC)
                    return _File(file.read(HEADER_BYTES), bool(mode & 0o111), noexec)
    return None
