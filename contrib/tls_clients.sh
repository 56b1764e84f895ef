#!/bin/sh
# Adds the TLS libraries that only the test of the root's limits needs. Run it after contrib/services.sh.
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
checkout=$PWD
cd -P .services
place=$PWD/tls-clients
mkdir -p "$place"

# The arguments are apt's options.
unpack_wolfssl() {
    apt-get -qq -o APT::Sandbox::User="$(id -un)" "$@" download libwolfssl-dev
    dpkg-deb -x libwolfssl-dev_*.deb "$place/$part"
}

fetch_wolfssl_debian() { unpack_wolfssl; }

fetch_wolfssl_current() {
    mkdir -p lists/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_archive) sid main" >sid.list
    set -- -o Dir::Etc::SourceList="$PWD/sid.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State::Lists="$PWD/lists" -o Dir::Cache="$PWD/lists"
    apt-get -qq -o APT::Sandbox::User="$(id -un)" "$@" update
    unpack_wolfssl "$@"
}

fetch_mbedtls_current() {
    MAMBA_ROOT_PREFIX=$PWD/mamba micromamba create -qy -p "$PWD/conda" -c conda-forge --no-deps mbedtls=4.1.0
    mkdir -p "$place/$part/usr"
    cp -r conda/include conda/lib "$place/$part/usr/"
}

fetch_rustls() {
    command -v cargo >/dev/null || missing "The rustls client is built with cargo. Install Rust."
    cargo install --quiet --debug --force --target-dir "$PWD" --root "$place/$part" \
        --path "$checkout/tests/support/services/rustls_client"
}

exec 9>"$place/lock"
flock 9
for part in wolfssl_debian wolfssl_current mbedtls_current rustls; do
    test ! -e "$place/$part.done" || continue
    echo "downloading test programs (once): $part ..." >&2
    work=$(mktemp -d "$place/work.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    (
        cd "$work"
        "fetch_$part"
    )
    rm -rf "$work"
    touch "$place/$part.done"
done
