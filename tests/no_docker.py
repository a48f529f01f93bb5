"""Keep the tests away from a Docker engine that they did not start."""

import functools
import os
import subprocess
from pathlib import Path

NO_ENGINE = "unix:///dev/null/no-engine"  # cannot exist


def keep_from_docker() -> None:
    for name in ("DOCKER_CONTEXT", "BUILDX_BUILDER", "BUILDKIT_HOST", "MANOR_BUILDER"):
        os.environ.pop(name, None)
    os.environ["DOCKER_HOST"] = NO_ENGINE
    if Path("/var/run/docker.sock").exists() or (Path.home() / ".docker/contexts").exists():
        subprocess.Popen.__init__ = without_default_engine(subprocess.Popen.__init__)


def without_default_engine(start):
    """Many tests give a program an environment of their own, in which `docker` would use the machine's engine."""

    @functools.wraps(start)
    def guarded(self, *arguments, env=None, **options):
        start(self, *arguments, env=None if env is None else {"DOCKER_HOST": NO_ENGINE, **env}, **options)

    return guarded
