#!/bin/sh
# Downloads conda-forge's build of a Python version into the cache (contrib/cache.sh), and prints its
# directory. Every user can run it, and it works in any Debian that has a copy at the same path.
# Usage: sh contrib/python.sh VERSION     Exits with 69 if a prerequisite is missing.
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
version=$1
place=$cache/python-$version

exec 9>"$place.lock"
flock 9
if [ ! -e "$place/complete" ]; then
    command -v micromamba >/dev/null || missing "Python $version comes from conda-forge. Install micromamba."
    rm -rf "$place"
    micromamba create --quiet --yes --prefix "$place" --channel conda-forge "python=$version" >&2
    touch "$place/complete"
fi
echo "$place"
