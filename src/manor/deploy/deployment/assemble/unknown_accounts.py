"""Trace a failed build to a `user` or `group_add` of the Compose file. vagga knows only the generated containers."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from manor.config.errors import visible
from manor.config.findings import Finding, Severity
from manor.deploy.compose.compiler import CompiledProject
from manor.deploy.compose.parser.model import Project
from manor.deploy.deployment.assemble.build_images import is_up_to_date
from manor.host.container.accounts import UnknownAccount, find_account
from manor.image_delivery.layers import locate
from manor.image_delivery.source import shared_layers
from manor.vagga.image_store.location import find_store


def check_accounts(project: Project, native: CompiledProject, vagga_file: Path) -> Iterator[Finding]:
    """Yield an error if a service names an account that its base image, as built here, lacks."""
    for name, service in project.spec.services.items():
        if name not in native.images:
            continue
        base = str(native.containers[native.images[name]].base)
        root = (find_store(native.root) / base).resolve()
        if not root.is_dir():
            continue
        in_layers = partial(locate, lower=list(reversed(shared_layers(root).values())))
        accounts = [("user", service.user), *(("group_add", f":{group}") for group in service.group_add)]
        for key, account in accounts:
            try:
                find_account(root, account, in_layers)
            except UnknownAccount as error:
                # In an outdated image, the step that adds the account may have failed.
                if is_up_to_date(native.root, vagga_file, base):
                    yield Finding(Severity.ERROR, f"{project.at('services', name, key)}: {name}: {visible(str(error))}")
