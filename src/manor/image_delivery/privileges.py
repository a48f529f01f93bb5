"""The set-id bits and file capabilities of a layer.

A node never stores them on its files, where its own users could gain from them. A layer lists them in
`.manor-privileges` at its top, and lithos applies them in an overlay layer, for the ids of one sandbox. Each line is
`BITS PERMITTED INHERITABLE EFFECTIVE PATH`: the set-id bits in octal, two capability masks in hex, and 0 or 1.
"""

from __future__ import annotations

import re
import stat
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from manor.host.kernel.rooted_paths import read_inside
from manor.image_delivery.layers import FILE_BYTES_MAX
from manor.model.delivery_errors import ImageMalformed
from manor.model.path_names import escape_path, is_relative_path, unescape_path

PRIVILEGES_FILE: Final = ".manor-privileges"
CAPABILITY_XATTR: Final = "security.capability"
SET_ID_BITS: Final = stat.S_ISUID | stat.S_ISGID

_LINE: Final = re.compile(rb"(0|[246]000) ([0-9a-f]{1,16}) ([0-9a-f]{1,16}) ([01]) (\S+)")
_XATTR: Final = struct.Struct("<6I")  # vfs_ns_cap_data of linux/capability.h; older revisions are a prefix of it
_REVISION_3: Final = 0x0300_0000


class Privileges(NamedTuple):
    """What a process gains by executing a file."""

    set_id: int = 0
    permitted: int = 0
    inheritable: int = 0
    effective: bool = False

    @classmethod
    def of(cls, mode: int, xattr: bytes) -> Privileges:
        """`xattr` is the value of CAPABILITY_XATTR, or empty."""
        flags, *masks, _root = _XATTR.unpack_from(xattr.ljust(_XATTR.size, b"\0"))
        return cls(mode & SET_ID_BITS, masks[0] | masks[2] << 32, masks[1] | masks[3] << 32, bool(flags & 1))

    def xattr(self, root_uid: int) -> bytes:
        """A value of CAPABILITY_XATTR that counts only in a user namespace whose root is `root_uid`."""
        high, low = zip(divmod(self.permitted, 2**32), divmod(self.inheritable, 2**32), strict=True)
        return _XATTR.pack(_REVISION_3 | self.effective, *low, *high, root_uid)


def format_privileges(files: Mapping[bytes, Privileges]) -> bytes:
    return b"".join(b"%o %x %x %d %b\n" % (*files[path], escape_path(path)) for path in sorted(files))


def read_privileges(root: Path) -> dict[bytes, Privileges]:
    """Return them by relative path. Callers must not follow symlinks along one. Raises ImageMalformed, OSError."""
    try:
        text = read_inside(root, f"/{PRIVILEGES_FILE}", FILE_BYTES_MAX)
    except FileNotFoundError:
        return {}
    files = {}
    for number, line in enumerate(text.splitlines(), 1):
        found = _LINE.fullmatch(line)
        if found is None or not is_relative_path(path := unescape_path(found[5])):
            expected = "expected `BITS PERMITTED INHERITABLE EFFECTIVE PATH` with a relative path"
            raise ImageMalformed(f"{root / PRIVILEGES_FILE}:{number}:1: {expected}; build the image again")
        files[path] = Privileges(int(found[1], 8), int(found[2], 16), int(found[3], 16), found[4] == b"1")
    return files
