#!/bin/sh -eu
# Prints each ADDRESS/PORT of "$@" that accepts no connection.
for target; do
    # Under sshd, bash would read .bashrc, which may print a greeting.
    # shellcheck disable=SC2016
    timeout 2 bash --norc -c 'exec 3<>"/dev/tcp/$0"' "$target" >&2 || echo "$target"
done
