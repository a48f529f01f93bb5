#!/bin/sh
# Prints a path with the type of its filesystem, if that refuses id-mapped mounts.
# $1: the Python program that tries one. $2: the path.
report_id_mapping() {
    python3 -ISc "$1" "$2" || [ $? != 3 ] || echo "without_id_mapping=$2 ($(findmnt -no FSTYPE -T "$2" | tail -n 1))"
}
