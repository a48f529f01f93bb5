#!/bin/sh -eu
# Prints the default sandbox, if there is one.
[ ! -e /etc/lithos/default-sandbox.yaml ] || cat /etc/lithos/default-sandbox.yaml
