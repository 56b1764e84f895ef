#!/bin/sh
# Prints the path of a Python interpreter of the given version: the installed one, or else
# conda-forge's, which micromamba downloads into ./.venv-python-VERSION.
# Usage: sh contrib/python.sh VERSION     Exits with 69 if neither is available.
set -eu
cd "$(dirname "$0")/.."
place=$PWD/.venv-python-$1

for python in "python$1" "$place/bin/python"; do
    "$python" -c 'import ensurepip, sys; print(sys.executable)' 2>/dev/null && exit
done
command -v micromamba >/dev/null || {
    echo "Python $1 is not installed. Install it with its venv module, or install micromamba." >&2
    exit 69
}
rm -rf "$place"
micromamba create --quiet --yes --prefix "$place" --channel conda-forge "python=$1" >&2
echo "$place/bin/python"
