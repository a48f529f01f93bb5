#!/bin/busybox sh
# Greet the visitor with a number from the store, which is found by name on whichever node it runs.
if visits="$(timeout 5 wget -qO- "$STORE_URL")"; then
    printf 'Content-Type: text/plain\r\n\r\n%s! You are visitor %s.\n' "$GREETING" "$visits"
else
    printf 'Status: 503 Service Unavailable\r\n\r\nThe store is not reachable.\n'
fi
