#!/bin/sh
# Serves the requests of provision/proof.py.
. ./features.sh
has_feature self-test || exit 64
exec lithos_cmd --self-test
