#!/bin/sh -eu
# Prints the paths that cannot be id-mapped.
# $1: the Python program that tries it. Then the paths.
. ./id_mapping.sh
try_id_mapping=$1; shift
for path; do
    report_id_mapping "$try_id_mapping" "$path"
done
