#!/bin/sh -eu
# Prints lithos' status, the volumes of the last schedule and the fences as JSON, on a node without the call `inspect`.
printf '{"status":'
cat /run/lithos/status.json 2>/dev/null || printf null
printf ',"own":'
cat /var/lib/verwalter/volumes.json 2>/dev/null || printf '{}'
printf ',"fences":{'
separator=
for fence in /etc/lithos/processes/.fences/*/*; do
    [ -f "$fence" ] || continue
    printf '%s"%s":%s' "$separator" "$fence" "$(cat "$fence")"
    separator=,
done
printf '}}'
