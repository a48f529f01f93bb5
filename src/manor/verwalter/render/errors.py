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
    """`role` is missing in the variables, or not a string"""

    exit_status = 3


class BadTemplateName(RenderFailed):
    """`template: ../x` is not safe; 1 to 4 plain names with `/` between them"""

    exit_status = 4


class BadTemplate(RenderFailed):
    """templates/site/v1/processes.yaml.j2:7:1: 'database' is undefined"""

    exit_status = 10


class CommandFailed(RenderFailed):
    """`lithos_switch site /tmp/x`: exit status 1; and its last lines"""

    exit_status = 20
