#!/bin/bash
# Pipes the directory $1 into a command. $2: the number of words of the packer, which follows; then that command.
set -o pipefail
cd "$1" && "${@:3:$2}" . | "${@:3+$2}"
