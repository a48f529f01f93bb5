#!/bin/sh -eu
# Prints the findings as JSON, or null without manor. The arguments are variables, as NAME=VALUE.
command -v manor >/dev/null || { echo null; exit; }
env "$@" manor doctor --json 2>/dev/null || true
