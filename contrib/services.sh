#!/bin/sh
# Downloads the outside programs that the tests run into the cache (contrib/cache.sh), and links ./.services
# to them. Nothing is installed system-wide. Versions are pinned, except those of Debian's packages, because
# its archive keeps only the current one. A part that fails makes the script fail, and the next run resumes there.
# Usage: sh contrib/services.sh [PART ...]     Leaves out the parts that are named, such as step.
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
checkout=$PWD
acme_client=$checkout/tests/system/services/x_crypto_acme.go
place=$cache/services-$(digest /etc/os-release contrib/services.sh contrib/openssh.sh "$acme_client")

# Download a package from Debian 13 without changing apt's own state.
download_from_trixie() {
    mkdir -p trixie/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_archive) trixie main" >trixie.list
    package=$1
    set -- -qq -o Dir::Etc::SourceList="$PWD/trixie.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State::Lists="$PWD/trixie" -o Dir::Cache="$PWD/trixie" -o APT::Sandbox::User="$(id -un)"
    apt-get "$@" update
    apt-get "$@" download "$package"
}

fetch_debian() {
    apt-cache pkgnames >known
    for package in nginx haproxy caddy prometheus easy-rsa mkcert lego dehydrated bsdextrautils uacme \
        apache2-bin libapr1 libaprutil1 libjansson4 \
        libjemalloc2 liblua5.3-0 liblua5.4-0 libopentracing-c-wrapper0 libopentracing1 \
        pgbouncer libevent-2.1-7 'libc-?ares2' \
        mosquitto libmosquitto1 libcjson1 libdlt2 libwrap0 \
        avahi-daemon libavahi-core7 libavahi-common3 libdaemon0 \
        gnutls-bin libmbedtls-dev libnss3-tools \
        softhsm2 libsofthsm2 opensc opensc-pkcs11 libengine-pkcs11-openssl swtpm swtpm-libs libtpms0 \
        libtss2-esys-3.0.2-0 'libtss2-mu(-4.0.1-)?0' libtss2-rc0 libtss2-sys1 libtss2-tcti-device0 \
        bindfs fusefat dosfstools libfuse2 'libfuse3-[34]' faketime libfaketime; do
        # Debian 13 renamed some libraries, most of them for its move to a 64-bit time_t.
        grep -Ex "$package(t64)?" known || missing "apt does not know the package $package. Run: sudo apt update"
    done >wanted
    xargs apt-get download -qq -o APT::Sandbox::User="$(id -un)" <wanted
    download_from_trixie acme.sh # a shell script that Debian 12 lacks
    for file in *.deb; do
        dpkg-deb -x "$file" "$place"
    done
    rm "$place/usr/bin/prometheus" # 100 MB, and the tests need only promtool
}

# Separate virtual environments keep these packages out of certmesh's own.
fetch_python() {
    for package in ansible-core==2.19.15 certbot==5.9.0 pkilint==0.13.3; do
        venv=$place/${package%%[-=]*}
        "${PYTHON:-python3}" -m venv --clear "$venv"
        "$venv/bin/pip" install -q "$package"
    done
    ln -sf "$place/certbot/bin/certbot" "$place/usr/bin/"
}

fetch_traefik() {
    command -v micromamba >/dev/null || missing "Traefik comes from conda-forge. Install micromamba."
    MAMBA_ROOT_PREFIX=$PWD/mamba micromamba create -qy -p "$PWD/conda" -c conda-forge traefik=3.7.1
    mv conda/bin/traefik "$place/usr/bin/"
}

# Debian 12 has only Compose 1.
fetch_compose() {
    command -v micromamba >/dev/null || missing "Docker Compose comes from conda-forge. Install micromamba."
    MAMBA_ROOT_PREFIX=$PWD/mamba micromamba create -qy -p "$PWD/conda" -c conda-forge docker-compose=5.5.1
    mv conda/bin/docker-compose "$place/usr/bin/"
}

fetch_oidc() {
    command -v npm >/dev/null || missing "oidc-provider needs Node.js. Run: sudo apt install npm"
    mkdir -p "$place/oidc"
    npm install --prefix "$place/oidc" --loglevel=error --no-audit --no-fund --ignore-scripts oidc-provider@8.8.1
}

# Build all three in one module, so that their shared dependencies are compiled once.
fetch_step() {
    command -v go >/dev/null || missing "step-ca is built from source. Install Go 1.21 or newer."
    go mod init peers
    go get github.com/smallstep/certificates/cmd/step-ca@v0.30.2 github.com/smallstep/cli/cmd/step@v0.31.0
    install -D -t x-crypto-acme "$acme_client"
    CGO_ENABLED=0 go build -mod=mod -o "$place/usr/bin/" ./x-crypto-acme \
        github.com/smallstep/certificates/cmd/step-ca github.com/smallstep/cli/cmd/step
}

fetch_openssh() {
    for suite in bookworm trixie; do
        sh "$checkout/contrib/openssh.sh" $suite "$place/openssh/$suite"
    done
}

# The systemd tests install these packages in a container, so keep each with what this machine lacks.
# The container purges a server that it inherits, so keep that as well.
fetch_debs() {
    for package in nginx caddy apache2 haproxy mosquitto postfix postgresql cron sudo polkitd openssh-server cloud-init; do
        mkdir -p "debs/$package/partial"
        set -- "$package"
        [ "$package" != nginx ] || set -- nginx nginx-common
        apt-get install -qq -y --reinstall --download-only --no-install-recommends -o APT::Sandbox::User="$(id -un)" \
            -o Debug::NoLocking=true -o Dir::Cache::Archives="$PWD/debs/$package" "$@"
    done
    rm -rf "$place/debs" "$place"/done/debs-*
    mv debs "$place/"
}

command -v apt-get >/dev/null || missing "This needs apt. Without it, the tests use the programs that are installed."
mkdir -p "$place/done" "$place/usr/bin"
exec 9>"$place/lock"
flock 9
status=0
set +e
for part in debian python traefik compose oidc step openssh "debs-$(dpkg-query --show | digest)"; do
    case " $* " in *" $part "*) continue ;; esac
    test ! -e "$place/done/$part" || continue
    name=${part%-*}
    echo "downloading test programs (once): $name ..." >&2
    work=$(mktemp -d "$place/work.XXXXXX") || exit
    (
        set -e
        cd "$work"
        "fetch_$name"
        touch "$place/done/$part"
    ) >"$work/log" 2>&1
    if [ ! -e "$place/done/$part" ]; then
        tail -n 20 "$work/log" >&2
        echo "cannot download $name; correct the error above and run make services again" >&2
        status=1
    fi
    rm -rf "$work"
done
rm -rf .services && ln -s "$place" .services && exit $status
