"""The modes of a build context's files.

Docker keeps all of them. So does vagga, except those that a checkout's umask explains: they become 644 and 755, or
each colleague would get another image of the same commit.
"""

from __future__ import annotations

import stat


def normal_mode(*, is_executable: bool) -> int:
    return 0o755 if is_executable else 0o644


def kept_mode(mode: int, sample: int) -> int | None:
    """Return a file's permissions, unless it gets the normal ones. `sample` is the mode of a file of that checkout."""
    is_executable = stat.S_ISDIR(mode) or bool(mode & 0o100)
    from_umask = sample & 0o666
    if is_executable:
        from_umask |= (sample & 0o444) >> 2
    is_usual = stat.S_IMODE(mode) in (from_umask, normal_mode(is_executable=is_executable))
    return None if is_usual or stat.S_ISLNK(mode) else stat.S_IMODE(mode)
