"""The conditions that a plan's steps name. `execute/verifier.py` waits for them with those of `client/conditions/`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec import Struct

from manor.model.ingress.routes import Route

DATA_IN_PLACE: Final = "the data is in place"


class Goal(Struct, frozen=True, kw_only=True):
    """What must hold for one project after a change."""

    project: str
    version: str | None = None  # the release that must come into force
    is_rollback: bool = False
    shipped_since: float | None = None  # report the shipped files that nodes have skipped since this monotonic time
    judged: str | None = None  # the release whose verdict must not be bad
    watch_s: float | None = None  # how long to observe it, if it is the first
    replication: bool = False  # the volumes must be replicated as declared
    counts: Mapping[str, int | None] = {}  # set by hand; None is the file's count
    kill: bool = False  # the services of `counts` are reported as killed, not as stopped
    ready: Collection[str] = ()  # other services that must be ready
    done: str = DATA_IN_PLACE  # what has succeeded, even if they are not
    routes: Sequence[Route] | None = None  # to check and list; None: those that the schedule has for `served`
    has_assets: bool = False  # the services must offer them where their settings say
    had_routes: bool = False  # before the change; they must be gone even if it leaves none to check
    served: Collection[str] | None = None  # None: all services
    must_serve: bool = True  # otherwise a route of `served` that fails only gets a warning
