#!/bin/sh
# Prints the pinned requirements of the image: those of certmesh, and the PostgreSQL driver.
set -eu
cd "$(dirname "$0")/../.."
cat contrib/locks/runtime.lock
awk '/^[^ ]/ { wanted = /^psycopg/ } wanted' contrib/locks/dev.lock
