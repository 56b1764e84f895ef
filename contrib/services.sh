#!/bin/sh
# Downloads the programs that the tests run (nginx, HAProxy, Caddy, Mosquitto, pgbouncer, avahi, Ansible,
# ACME clients, other CAs, TLS libraries, OpenSSH, oidc-provider, SoftHSM, swtpm, pkilint and promtool) into
# ./.services from this machine's package sources. Traefik comes from conda-forge if micromamba is installed,
# and step-ca is built if Go is.
# Nothing is installed system-wide. A program that is unavailable is reported, and its tests are skipped.
set -eu
cd "$(dirname "$0")/.."
checkout=$PWD
place=$PWD/.services

if ! command -v apt-get >/dev/null || ! command -v dpkg-deb >/dev/null; then
    echo "no apt on this machine: tests use the servers that are installed" >&2
    exit 0
fi

# Download a package from Debian 13 in this machine's archive, without changing apt's own state.
download_from_trixie() {
    archive=$(apt-get indextargets --format '$(LABEL) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' |
        awk '$1 == "Debian" && $2 == "main" && !found { found = 1; print $3 }')
    mkdir -p trixie/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $archive trixie main" >trixie.list
    package=$1
    set -- -qq -o Dir::Etc::SourceList="$PWD/trixie.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State::Lists="$PWD/trixie" -o Dir::Cache="$PWD/trixie"
    apt-get "$@" update 2>/dev/null && apt-get "$@" download "$package" 2>/dev/null
}

rm -rf "$place.new"
mkdir -p "$place.new/packages"
cd "$place.new/packages"
apt-cache pkgnames >known
for package in nginx haproxy caddy prometheus easy-rsa mkcert lego dehydrated bsdextrautils uacme \
    apache2-bin libapr1 libaprutil1 libjansson4 \
    libjemalloc2 liblua5.3-0 liblua5.4-0 libopentracing-c-wrapper0 libopentracing1 \
    pgbouncer libevent-2.1-7 libc-ares2 libcares2 \
    mosquitto libmosquitto1 libcjson1 libdlt2 libwrap0 \
    avahi-daemon libavahi-core7 libavahi-common3 libdaemon0 \
    gnutls-bin libmbedtls-dev libnss3-tools \
    softhsm2 libsofthsm2 opensc opensc-pkcs11 libengine-pkcs11-openssl swtpm swtpm-libs libtpms0 \
    libtss2-esys-3.0.2-0 libtss2-mu0 libtss2-mu-4.0.1-0 libtss2-rc0 libtss2-sys1 libtss2-tcti-device0 \
    bindfs fusefat dosfstools libfuse2 libfuse3-4 faketime libfaketime; do
    # Debian 13 renamed some libraries for its move to a 64-bit time_t.
    grep -Fx -m 1 -e "$package" -e "${package}t64" known || echo "cannot fetch $package" >&2
done >wanted
# Each call of apt takes seconds, so ask for the packages one by one only if asking for all of them fails.
xargs apt-get download -qq <wanted 2>/dev/null || xargs -n 1 apt-get download -qq <wanted || true
# acme.sh is a shell script, and is packaged only since Debian 13.
apt-get download -qq acme.sh 2>/dev/null || download_from_trixie acme.sh || echo "cannot fetch acme.sh" >&2
for file in *.deb; do
    test -e "$file" && dpkg-deb -x "$file" "$place.new"
done
# The tests need only promtool, and the Prometheus server takes 100 MB.
rm -f "$place.new/usr/bin/prometheus"
rm -rf "$place" "$place.new/packages"
mv "$place.new" "$place"
cd "$place"
# Separate virtual environments keep these packages out of certmesh's own.
"${PYTHON:-python3}" -m venv "$place/ansible" && "$place/ansible/bin/pip" install -q ansible-core ||
    echo "cannot fetch ansible-core" >&2
"${PYTHON:-python3}" -m venv "$place/certbot" && "$place/certbot/bin/pip" install -q certbot &&
    ln -s "$place/certbot/bin/certbot" "$place/usr/bin/certbot" || echo "cannot fetch certbot" >&2
"${PYTHON:-python3}" -m venv "$place/pkilint" && "$place/pkilint/bin/pip" install -q pkilint==0.13.3 ||
    echo "cannot fetch pkilint" >&2
# Keep micromamba's cache here too, so that it is removed afterwards.
export MAMBA_ROOT_PREFIX="$place/mamba"
{ micromamba create -y -p "$place/conda" -c conda-forge traefik &&
    mv "$place/conda/bin/traefik" "$place/usr/bin/"; } >/dev/null 2>&1 || echo "cannot fetch traefik" >&2
rm -rf "$place/conda" "$MAMBA_ROOT_PREFIX"
# The sign-in tests run an OpenID Connect provider on Node.js, from conda-forge if this machine has none.
mkdir "$place/oidc"
if ! command -v npm >/dev/null && micromamba create -y -p "$place/oidc/node" -c conda-forge nodejs=20 >/dev/null 2>&1; then
    ln -s "$place/oidc/node/bin/node" "$place/usr/bin/node"
fi
PATH="$PATH:$place/oidc/node/bin" npm install --prefix "$place/oidc" --silent --no-audit --no-fund --ignore-scripts \
    oidc-provider@8.8.1 || echo "cannot fetch oidc-provider" >&2
rm -rf "$MAMBA_ROOT_PREFIX"
# Build both in one module, so that their shared dependencies are compiled once.
mkdir "$place/step"
cd "$place/step"
{ go mod init peers && go get github.com/smallstep/certificates/cmd/step-ca@v0.30.2 \
    github.com/smallstep/cli/cmd/step@v0.31.0 && CGO_ENABLED=0 go build -o "$place/usr/bin/" \
    github.com/smallstep/certificates/cmd/step-ca github.com/smallstep/cli/cmd/step; } >build.log 2>&1 ||
    echo "cannot build step-ca (log: .services/step/build.log)" >&2
for suite in bookworm trixie; do
    sh "$place/../contrib/openssh.sh" "$suite" || echo "cannot fetch the OpenSSH of $suite" >&2
done
mkdir x-crypto-acme && cp "$checkout/tests/system/services/x_crypto_acme.go" x-crypto-acme/ &&
    CGO_ENABLED=0 go build -mod=mod -o "$place/usr/bin/" ./x-crypto-acme >>build.log 2>&1 ||
    echo "cannot build x-crypto-acme (log: .services/step/build.log)" >&2
# The systemd tests install these packages in a container, so keep each with what this machine lacks.
for package in nginx caddy apache2 haproxy mosquitto postfix postgresql cron sudo polkitd openssh-server cloud-init; do
    mkdir -p "$place/debs/$package/partial"
    apt-get install -qq -y --download-only --no-install-recommends -o APT::Sandbox::User="$(id -un)" \
        -o Debug::NoLocking=true -o Dir::Cache::Archives="$place/debs/$package" "$package" >/dev/null ||
        { rm -rf "$place/debs/$package" && echo "cannot fetch the package $package" >&2; }
done
