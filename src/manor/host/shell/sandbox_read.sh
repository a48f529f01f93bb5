#!/bin/sh -eu
# Prints the sandbox of a project.
# $1: the project. Then the host paths, each after `r` or `w`. lithos refuses a writable path that local users could
# reach, because root in the container could leave a setuid program there.
own="/etc/lithos/sandboxes/$1.yaml"; shift
fail() { echo "$*" >&2; exit 1; }
while [ $# -gt 0 ]; do
    place=
    [ "$1" = r ] || place=", below a directory of root with mode 0700"
    [ -e "$2" ] || fail "$2 does not exist; create it on every node$place"
    parent=$(dirname "$(realpath "$2")")
    while [ "$1" = w ] && [ -z "$(find "$parent" -maxdepth 0 -user root ! -perm /011)" ]; do
        [ "$parent" != / ] || fail "other users could reach $2; move it below a directory of root with mode 0700"
        parent=$(dirname "$parent")
    done
    shift 2
done
[ -e "$own" ] || own=/etc/lithos/default-sandbox.yaml
[ -e "$own" ] || fail "the project has no sandbox; run manor setup --default-sandbox"
cat "$own"
