"""Keep the routes that nginx rejects from affecting other roles."""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from manor.ingress.plan import IngressPlan


def without_roles(plan: IngressPlan, roles: Collection[str]) -> IngressPlan:
    """Return the plan without the HTTP routes of `roles`.

    All of a role's go together, so that no open route takes the requests of a protected one.
    """
    routes = [route for route in plan.routes if not route.is_http or route.role not in roles]
    return msgspec.structs.replace(plan, routes=routes)


def rejected_roles(plan: IngressPlan, is_accepted: Callable[[IngressPlan], bool]) -> list[str]:
    """Return the roles with long routes that nginx rejects, in a plan that it rejects.

    Empty if the cause is another.
    """
    suspects = {route.role for route in plan.routes if route.options}
    if not suspects or not is_accepted(without_roles(plan, suspects)):
        return []
    return [role for role in sorted(suspects) if not is_accepted(without_roles(plan, suspects - {role}))]
