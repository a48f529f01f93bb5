"""Let deployments from one directory take turns: they share its generated files and the links to its images."""

from __future__ import annotations

import contextlib
import fcntl
from collections.abc import Iterator
from pathlib import Path

from manor.deploy.deployment.release import DeployFailed
from manor.host.kernel.files import locked_directory
from manor.image_delivery.progress import Display
from manor.vagga.image_store.location import create_compose_store


@contextlib.contextmanager
def lock_generated_files(root: Path, display: Display) -> Iterator[None]:
    """Lock a checkout's generated files.

    Hold the lock from compiling until the images are delivered. It covers all project names.
    """
    generated = create_compose_store(root) / ".compose"
    make_directories(generated)
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(locked_directory(generated, fcntl.LOCK_EX | fcntl.LOCK_NB))
        except BlockingIOError:
            display.say(f"waiting for another deployment from {root}")
            stack.enter_context(locked_directory(generated))
        yield


def make_directories(*directories: Path) -> None:
    for directory in directories:
        if directory.is_symlink():  # a cloned project may bring its own .vagga
            raise DeployFailed(f"{directory} is a symbolic link; remove it")
        directory.mkdir(exist_ok=True)
