"""Offer to save the options of a first deployment as the target of a new manor.yaml."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from manor.config.prompt import is_attended, is_confirmed
from manor.deploy.compose.yaml_output import dump
from manor.deploy.deployment.manifest import FILE
from manor.deploy.deployment.options import DeployOptions


def offer_target(project: str, options: DeployOptions, say: Callable[[str], None]) -> None:
    """Write manor.yaml in the working directory if the user agrees. Files that a clone would lack are not offered."""
    files, env_files = ([os.path.relpath(path) for path in paths] for paths in (options.file, options.env_file))
    if not (options.may_ask and is_attended()) or any(_is_elsewhere(path) for path in (*files, *env_files)):
        return
    target = {"project": project, "files": files, "env-files": env_files, "profiles": list(options.profile)}
    settings = {key: value for key, value in {**target, "cluster": options.cluster}.items() if value}
    question = f"Save these options in {FILE}, so that manor's commands need none of them here?"
    with contextlib.suppress(EOFError):
        if is_confirmed(say, question=question):
            with open(FILE, "x", encoding="utf-8") as file:
                file.write(dump({"targets": {options.project_name or "production": settings}}))
            say(f"{FILE} is written; commit it")


def _is_elsewhere(path: str) -> bool:
    return Path(path).parts[0] == os.pardir or not os.path.isfile(path)
