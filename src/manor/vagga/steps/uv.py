"""Run the host's `uv` inside the image being built, without installing it there."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from manor.vagga.errors import PreparationError
from manor.vagga.steps.build_root import TOOLS_DIRECTORY, BuildRoot
from manor.vagga.warm_start.exec_errors import HEADER_BYTES, dynamic_loader

UV: Final = f"{TOOLS_DIRECTORY}/uv"
UV_CACHE: Final = f"{TOOLS_DIRECTORY}/uv-cache"
LIBRARIES: Final = f"{TOOLS_DIRECTORY}/uv-libraries"
UV_ENVIRON: Final = {
    "UV_CACHE_DIR": UV_CACHE,
    "UV_LINK_MODE": "copy",
    "UV_NO_PROGRESS": "1",
    "UV_PYTHON_DOWNLOADS": "never",
}


def mount_uv(guest: BuildRoot) -> list[str]:
    """Mount uv and its cache, and return the command that starts it.

    uv is linked against the host's C library. An image with another one, such as Alpine, borrows that too.
    """
    beside = Path(sys.executable).with_name("uv")
    found = str(beside) if beside.exists() else shutil.which("uv")
    if found is None:
        raise PreparationError("`uv` was not found; install it, for example with `pip install uv`")
    guest.lend(Path(found).resolve(), UV)
    guest.lend(guest.cache("uv"), UV_CACHE, writable=True)
    with open(found, "rb") as file:
        loader = dynamic_loader(file.read(HEADER_BYTES))
    if loader is None or (guest.which(loader) and not guest.which("apk")):  # Alpine's gcompat only imitates a loader
        return [UV]
    listed = subprocess.run([loader, "--list", found], capture_output=True, text=True, check=False).stdout
    for library in (loader, *re.findall(r"=> (/\S+)", listed)):
        guest.lend(Path(library).resolve(), f"{LIBRARIES}/{os.path.basename(library)}")
    return [f"{LIBRARIES}/{os.path.basename(loader)}", "--library-path", LIBRARIES, UV]
