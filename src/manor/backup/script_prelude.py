"""Shell functions for the scripts that run in a database's container."""

from __future__ import annotations

from typing import Final

UNAVAILABLE: Final = 69  # the status of a script that has done nothing, for lack of a client or a login
NO_SHELL: Final = 127
PRELUDE: Final = rf"""
setting() {{  # the first of these variables that is set, or the content of its NAME_FILE
    for name; do
        eval "value=\${{$name:-}} file=\${{${{name}}_FILE:-}}"
        if [ -n "$value" ]; then printf %s "$value"; return; fi
        if [ -n "$file" ]; then cat "$file"; return; fi
    done
}}
unavailable() {{ exit {UNAVAILABLE}; }}
"""
