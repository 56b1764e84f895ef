#!/bin/sh
# Adds a second version of the ACME clients, so that each is tested in its oldest supported and its current one.
# They are named PROGRAM-oldest or PROGRAM-current. Run it after contrib/services.sh, which has the other version.
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
cd -P .services
place=$PWD

# Debian 12's version, with the libraries of its time.
fetch_certbot() {
    "${PYTHON:-python3}" -m venv --clear "$place/certbot-oldest"
    "$place/certbot-oldest/bin/pip" install -q certbot==2.1.0 acme==2.1.0 josepy==1.13.0 pyopenssl==23.0.0 \
        cryptography==38.0.4 configargparse==1.5.3 'setuptools<80'
    ln -sf "$place/certbot-oldest/bin/certbot" "$place/usr/bin/certbot-oldest"
}

# Built without the DNS and S3 providers and the colored log, which are most of its dependencies.
fetch_lego() {
    go mod download github.com/go-acme/lego/v5@v5.10.3
    cp -r "$(go env GOMODCACHE)/github.com/go-acme/lego/v5@v5.10.3" lego
    chmod -R u+w lego
    cd lego
    sed -i -e '/providers\/http\/s3"/d' -e 's/s3\.NewHTTPProvider/webroot.NewHTTPProvider/' \
        cmd/setup_challenges.go cmd/internal/root/process_challenges.go
    sed -i -e '/go-isatty"\|\/slogor"/d' \
        -e '/opts := \[\]slogor/,/slogor\.NewHandler/c logger = slog.New(slog.NewTextHandler(os.Stdout, nil))' cmd/logger.go
    CGO_ENABLED=0 go build -tags lego_dnslight -o "$place/usr/bin/lego-current" .
}

fetch_caddy() {
    MAMBA_ROOT_PREFIX=$PWD/mamba micromamba create -qy -p "$PWD/conda" -c conda-forge caddy=2.11.2
    mv conda/bin/caddy "$place/usr/bin/caddy-current"
}

# The setup needs 3.2, and conda-forge has nothing between 3.0 and this.
fetch_traefik() {
    MAMBA_ROOT_PREFIX=$PWD/mamba micromamba create -qy -p "$PWD/conda" -c conda-forge traefik=3.6.9
    mv conda/bin/traefik "$place/usr/bin/traefik-oldest"
}

# These are shell scripts, so the packages of Debian unstable run here.
fetch_scripts() {
    mkdir -p lists/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_archive) sid main" >sid.list
    set -- -qq -o Dir::Etc::SourceList="$PWD/sid.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State::Lists="$PWD/lists" -o Dir::Cache="$PWD/lists" -o APT::Sandbox::User="$(id -un)"
    apt-get "$@" update
    for package in acme.sh dehydrated; do
        apt-get "$@" download $package
        dpkg-deb -x "$package"_*.deb files
    done
    install files/usr/share/acme.sh/acme.sh "$place/usr/bin/acme.sh-current"
    install files/usr/bin/dehydrated "$place/usr/bin/dehydrated-current"
}

exec 9>acme-clients.lock
flock 9
for part in lego certbot scripts caddy traefik; do
    test ! -e "done/second-$part" || continue
    echo "downloading test programs (once): second $part ..." >&2
    work=$(mktemp -d "$place/work.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    (
        cd "$work"
        "fetch_$part"
    )
    rm -rf "$work"
    touch "done/second-$part"
done
