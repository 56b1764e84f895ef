#!/bin/sh
# Downloads Keycloak from Maven Central for its sign-in test. Run `make services` first.
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
version=26.7.3
archive=$cache/keycloak-quarkus-dist-$version.tar.gz

[ -d .services ] || missing "The other test programs are missing. Run: make services"
if [ ! -e "$archive" ]; then
    command -v mvn >/dev/null || missing "Keycloak comes from Maven Central. Run: sudo apt install maven"
    work=$(mktemp -d "$cache/work.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    (cd "$work" && mvn --batch-mode --quiet dependency:copy -DoutputDirectory="$work" \
        -Dartifact=org.keycloak:keycloak-quarkus-dist:$version:tar.gz)
    mv "$work/${archive##*/}" "$archive"
fi
ln -sf "$archive" .services/keycloak.tar.gz
