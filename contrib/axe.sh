#!/bin/sh
# Downloads axe-core, with which the browser tests check each page's accessibility. Run `make services` instead of this.
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
version=4.14.1
place=$cache/axe-core-$version

if [ ! -e "$place/node_modules/axe-core/axe.min.js" ]; then
    command -v npm >/dev/null || missing "axe-core comes from npm. Run: sudo apt install npm"
    mkdir -p "$place"
    npm install --prefix "$place" --loglevel=error --no-audit --no-fund --ignore-scripts axe-core@$version
fi
ln -sf "$place/node_modules/axe-core/axe.min.js" .services/axe.min.js
