"""The list of all build steps. A new step must be added here."""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from manor.vagga.steps import bases, dockerfile, files, image, image_overrides, node, packages, python, shell, sources
from manor.vagga.steps.step import Step

STEPS: Final[tuple[type[Any], ...]] = (
    bases.Debian, bases.Ubuntu, bases.Alpine, bases.Container, bases.Build,
    image.Image, dockerfile.Dockerfile, image_overrides.ImageConfig,
    packages.Repo, packages.AptTrust, packages.Install, packages.BuildDeps,
    shell.Sh, shell.Cmd, shell.RunAs, shell.Env,
    files.Copy, files.Depends, files.Text, files.EnsureDir, files.EmptyDir, files.Remove, files.CacheDirs,
    sources.Download, sources.Tar, sources.Unzip, sources.Git,
    python.PipConfig, python.Py3Install, python.Py3Requirements,
    node.NpmConfig, node.NpmInstall, node.NpmDependencies,
)  # fmt: skip

if TYPE_CHECKING:
    AnyStep: TypeAlias = Step
else:
    AnyStep = reduce(or_, STEPS)
