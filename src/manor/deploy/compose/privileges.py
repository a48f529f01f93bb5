"""Translate a service's `cap_add`, `cap_drop` and `no-new-privileges`."""

from __future__ import annotations

import re
from typing import Final

from manor.deploy.compose.service import Service
from manor.lithos.validation.capabilities import INEFFECTIVE, USEFUL_EXTRAS, explain_no_effect
from manor.lithos.validation.results import OWN_ROOT_CAPABILITIES
from manor.model.allowances import Allowances

NO_NEW_PRIVILEGES: Final = re.compile("no-new-privileges(?:[:=](.*))?")
# Docker reads these as false.
_FALSE: Final = ("0", "f", "false")


def uses_set_id(service: Service) -> bool:
    """Return whether set-id bits take effect in the container.

    False if the sandbox forbids it, so that allowing it changes the config and the next deployment applies it.
    """
    stated = [match[1] or "true" for match in map(NO_NEW_PRIVILEGES.fullmatch, service.spec.security_opt) if match]
    if stated and stated[-1].lower() not in _FALSE:
        return False
    allowed = service.target.allowances
    if allowed is None or allowed.set_id:
        return True
    if stated:
        remedy = f"have an administrator run `{Allowances(set_id=True).command(service.project.name)}`"
        service.warn(("security_opt",), f"the project's sandbox enforces no-new-privileges; {remedy}")
    return False


def added_capabilities(service: Service) -> list[str]:
    """Return the capabilities to add.

    One without an effect needs no allowance, and is left out unless the sandbox has it anyway.
    """
    names = bare_capabilities(service.spec.cap_add)
    for name in dict.fromkeys(names):
        if name == "NET_ADMIN":
            # A service may go on without its firewall or VPN. The lack of another capability only makes it fail.
            service.hazard(("cap_add",), str(explain_no_effect(name)), "if the service works without it, remove it")
        elif text := explain_no_effect(name):
            service.warn(("cap_add",), text)
    if "ALL" in names:
        extras = sorted(USEFUL_EXTRAS)
        service.warn(("cap_add",), f"ALL adds only {' and '.join(extras)}, as the others have no effect; name those")
        names = sorted({*OWN_ROOT_CAPABILITIES, *extras} - set(bare_capabilities(service.spec.cap_drop)))
    if needed := tuple(sorted(USEFUL_EXTRAS.intersection(names))):
        service.require_allowance(("cap_add",), f"adding {', '.join(needed)}", Allowances(capabilities=needed))
    allowed = service.target.allowances or Allowances()
    return [name for name in names if name not in INEFFECTIVE or name in allowed.capabilities]


def bare_capabilities(capabilities: list[str]) -> list[str]:
    return [name.upper().removeprefix("CAP_") for name in capabilities]
