#!/bin/sh
# Runs before a script that uses `lithos_cmd --one-off`, `--env`, `--user` or `--workdir`.
. ./features.sh
require_feature one-off 1
