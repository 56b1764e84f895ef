#!/bin/sh
# Prints the pinned requirements of the image: those of certmesh, and the PostgreSQL driver.
set -eu
cd "$(dirname "$0")/../.."
cat requirements.lock
awk '/^[^ ]/ { wanted = /^psycopg/ } wanted' requirements-dev.lock
