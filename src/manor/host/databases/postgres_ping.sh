#!/bin/sh -e
# Fails while PostgreSQL listens but takes no connections.
. ./postgres_login.sh
! command -v pg_isready || pg_isready || [ $? != 1 ]
