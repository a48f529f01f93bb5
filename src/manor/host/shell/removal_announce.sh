#!/bin/sh -eu
# Arguments: the peers to delete.
. ./removal_config.sh
for key; do wg set manor0 peer "$key" remove; done
wg addconf manor0 $config
