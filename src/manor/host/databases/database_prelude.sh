#!/bin/sh -e
# Functions for the scripts that run in a database's container, with the image's own programs.
# The status 69 is UNAVAILABLE in shell/statuses.py.
setting() {  # the first of these variables that is set, or the content of its NAME_FILE
    for name; do
        eval "value=\${$name:-} file=\${${name}_FILE:-}"
        if [ -n "$value" ]; then printf %s "$value"; return; fi
        if [ -n "$file" ]; then cat "$file"; return; fi
    done
}
unavailable() { exit 69; }
escape() {  # a text, for an SQL string in which a backslash escapes
    rest=$1
    while [ -n "$rest" ]; do
        character=${rest%"${rest#?}"}
        case $character in \\ | \') printf %s "$character" ;; esac
        printf %s "$character"
        rest=${rest#?}
    done
}
