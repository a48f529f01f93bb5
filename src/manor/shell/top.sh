#!/bin/sh -eu
# Prints the processes of the instances "$@" as JSON.
. ./features.sh
require_feature processes
exec lithos_ps --processes "$@"
