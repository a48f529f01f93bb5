"""Translate `post_start` and `pre_stop`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

from msgspec.structs import replace

from manor.deploy.compose.secret_arguments import SecretArguments
from manor.deploy.compose.service import Service
from manor.host.lithos_files.container import PRE_STOP_TIMEOUT_S, Hook

Stage = Literal["post_start", "pre_stop"]


def read_hooks(service: Service, stage: Stage) -> list[Hook]:
    """Return a service's valid hooks of one stage, and report the others.

    A variable without a value is taken from the caller's environment, if it is there.
    """
    hooks = []
    for index, spec in enumerate(service.spec.post_start if stage == "post_start" else service.spec.pre_stop):
        if spec.privileged:
            remedy = "replace it with `user: root` here, and `cap_add` in the service"
            service.hazard((stage, index, "privileged"), "`privileged` is ignored", remedy)
        inherited = service.project.variables
        values = {name: inherited.get(name) if value is None else value for name, value in spec.environment.items()}
        environ = tuple(f"{name}={value}" for name, value in sorted(values.items()) if value is not None)
        if not spec.command:
            service.error((stage, index), "a hook needs a `command`; add one")
        elif spec.working_dir and not spec.working_dir.startswith("/"):
            service.error((stage, index, "working_dir"), "`working_dir` is relative; write an absolute path")
        elif "\0" in "".join((*spec.command, *environ, spec.user, spec.working_dir)):
            service.error((stage, index), "a NUL byte cannot be handed to a process; take it out")
        else:
            workdir = spec.working_dir or None
            hooks.append(Hook(exec=tuple(spec.command), user=spec.user, workdir=workdir, environ=environ))
    return hooks


def pre_stop_timeout_s(service: Service) -> float:
    """Return the time limit of the `pre_stop` hooks.

    Compose waits for ever, but a node must be able to stop a container when nobody is watching.
    """
    return max(PRE_STOP_TIMEOUT_S, service.spec.stop_grace_period or 0) if service.spec.pre_stop else 0


def hidden_hooks(service: Service, stage: Stage, secrets: SecretArguments) -> Iterator[Hook]:
    """Yield the hooks of one stage, with placeholders for their arguments and variables."""
    for number, hook in enumerate(read_hooks(service, stage)):
        name = f"{stage}.{number}"
        command = secrets.hide(name, hook.exec)
        environ = (secrets.hide_word(f"{name}.environment.{index}", text) for index, text in enumerate(hook.environ))
        yield replace(hook, exec=command, environ=tuple(environ))
