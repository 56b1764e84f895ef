#!/bin/sh
# Builds the image from a Debian base made with debootstrap, and tests it with Podman. It needs no
# daemon and no image registry. The base and the tools are kept in the cache (contrib/cache.sh).
# Usage: sh contrib/container/test.sh [PYTEST-OPTION ...]     Exits with 69 if a prerequisite is missing.
set -eu
cd "$(dirname "$0")/../.."
. contrib/cache.sh
version=3.15
place=$cache/containers-$version

for program in podman buildah runc debootstrap; do
    command -v $program >/dev/null && [ "$(id -u)" = 0 ] ||
        { echo "This needs root, and: apt install podman buildah runc debootstrap" >&2; exit 69; }
done

python=$(sh contrib/python.sh $version)
mkdir -p "$place"
export CONTAINERS_STORAGE_CONF="$place/storage.conf" CONTAINERS_CONF="$place/containers.conf"
printf '[storage]\ndriver = "overlay"\ngraphroot = "%s"\nrunroot = "/run/certmesh-test"\n' \
    "$place/storage" >"$CONTAINERS_STORAGE_CONF"
cat >"$CONTAINERS_CONF" <<END
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
tmp_dir = "/run/certmesh-test/engine"
END

if ! podman image exists localhost/certmesh-base; then
    debootstrap --variant=minbase --include=ca-certificates,nginx \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$place/base" "${MIRROR:-$(debian_archive)}" >"$place/base.log"
    mkdir -p "$place/base$python"
    cp -a "$python/." "$place/base$python"
    ln -s "$python/bin/python3" "$place/base/usr/local/bin/python3"
    tar -C "$place/base" --exclude='*.deb' -c . | podman import --quiet - localhost/certmesh-base
    rm -rf --one-file-system "$place/base"
fi

# Debian 12's Compose is the retired version 1, and its Caddy chooses issuers unlike a current one.
tools=$place/tools
test -x "$tools/bin/caddy" ||
    MAMBA_ROOT_PREFIX="$place/mamba" micromamba create -qy -p "$tools" -c conda-forge caddy=2.11.2 docker-compose=5.5.1 ||
    { echo "This needs micromamba, to install Caddy and Docker Compose from conda-forge." >&2; exit 69; }

# Builds a stand-in for an image of Docker Hub from the base and the given instructions.
stand_in() {
    name=docker.io/library/$1
    shift
    printf '%s\n' "FROM localhost/certmesh-base" "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin" "$@" |
        buildah bud --quiet --layers --format docker --pull-never -f - -t "$name" "$tools/bin" >/dev/null
}
stand_in nginx:stable "STOPSIGNAL SIGQUIT"
stand_in caddy:2 "COPY caddy /usr/bin/" "ENV XDG_CONFIG_HOME=/config XDG_DATA_HOME=/data"
stand_in python:$version-slim "ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/source/dist/wheels"

sh contrib/container/requirements.sh >"$place/requirements.txt"
"$python/bin/python3" -m pip download --quiet --require-hashes --no-deps -r "$place/requirements.txt" -d dist/wheels
buildah bud --quiet --format docker --isolation chroot --pull-never -f contrib/container/Containerfile \
    --build-arg BASE=localhost/certmesh-base \
    --build-arg PIP_OPTIONS="--no-index --find-links /source/dist/wheels" -t localhost/certmesh:local .
export TEST_IMAGE=localhost/certmesh:local TEST_COMPOSE="$tools/bin/docker-compose"
exec .venv/bin/pytest -q tests/system/container "$@"
