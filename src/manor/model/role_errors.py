"""The values of a role's `info.error` that do not mean that it is frozen. Stored schedules hold them: never reword."""

from __future__ import annotations

from enum import StrEnum


class RoleError(StrEnum):
    NO_VERSION = "no version that can be used"
    DECLARATION_ROLLED_BACK = "the changed declaration was rolled back; fix it, or `restart` the role to try again"
