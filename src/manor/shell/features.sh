#!/bin/sh -eu
# Tells what the installed package can do, without starting Python. $1 is a `Feature` of features.py.
has_feature() {
    if [ -e /usr/lib/manor/features ]; then
        grep -qx "$1" /usr/lib/manor/features
        return
    fi
    # Filled in from features.py: MODULE:FEATURE:FEATURE: for each release that has no such list.
    releases='@OLDER_RELEASES@'
    for release in $releases; do
        for module in /usr/lib/manor/lib/python3*/site-packages/manor/"${release%%:*}"; do
            case $release in *:"$1":*) [ ! -e "$module" ] || return 0 ;; esac
        done
    done
    return 1
}

# Without the package, manor is missing or was installed otherwise, and the command itself will tell.
is_too_old_for() {
    [ -d /usr/lib/manor ] && ! has_feature "$1"
}

# $2: the exit status; by default the one that the client raises as NodeTooOld.
require_feature() {
    is_too_old_for "$1" || return 0
    echo "manor on this node is too old for that; upgrade it with \`manor setup\`" >&2
    exit "${2:-64}"
}
