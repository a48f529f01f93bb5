"""Rendering errors and their exit statuses.

RenderFailed           1
    BadInput           3  variables or `sandbox/` that cannot be used; nothing has run
    BadTemplateName    4  no usable `template` among the variables; nothing has run
    BadTemplate       10  a template or render file cannot be read, parsed or rendered; nothing has run
    CommandFailed     20  a command failed or was refused; those before it have run
"""

from __future__ import annotations

from manor.config.errors import ManorError


class RenderFailed(ManorError):
    """Base class of rendering errors."""


class BadInput(RenderFailed):
    """The renderer's arguments or variables are invalid."""

    exit_status = 3


class BadTemplateName(RenderFailed):
    """A template's name is not a safe relative path."""

    exit_status = 4


class BadTemplate(RenderFailed):
    """A template cannot be read, parsed or rendered."""

    exit_status = 10


class CommandFailed(RenderFailed):
    """A command of a render file failed or was refused."""

    exit_status = 20
