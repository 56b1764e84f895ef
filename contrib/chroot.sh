#!/bin/sh
# Runs `make test` as a new user would: without root, in a minimal Debian that has only what the
# README names. The tests that this skips are then run as root, and listed in build/tests/skipped.
# With RUN="TARGET ...", the user runs those targets instead.
# The system and its .venv stay in the cache (contrib/cache.sh). Packages come from this machine's apt sources
# (or MIRROR=URL) and pip settings.
# Usage: sh contrib/chroot.sh SUITE     Exits with 69 if a prerequisite is missing.
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
suite=$1
packages=make,openssl,ca-certificates
python_version=3.15
root=$cache/debian-$suite-$(echo $packages $python_version | digest)
uid=64200
checkout=/home/tester/certmesh

make_system() {
    command -v debootstrap >/dev/null || missing "Run once:" "    sudo apt install debootstrap"
    mirror=${MIRROR:-$(debian_archive)}
    [ "$mirror" ] || missing "No Debian archive found in apt's lists. Run 'apt update', or specify one:" \
        "    make debian MIRROR=URL"
    echo "making a Debian $suite in $root (once; some minutes) ..." >&2
    rm -rf --one-file-system "$root"
    unshare --mount debootstrap --variant=minbase --include=$packages "$suite" "$root" "$mirror" >"$root.log" 2>&1 || {
        tail -n 20 "$root.log" >&2
        missing "debootstrap could not make $suite"
    }
    python=$(sh contrib/python.sh $python_version)
    mkdir -p "$root$python"
    cp -a "$python/." "$root$python"
    ln -s "$python/bin/python3" "$root/usr/bin/python3"
    chroot "$root" useradd --create-home --uid $uid -K UID_MAX=$uid tester
    touch "$root/complete"
}

copy_settings() {
    for file in /etc/hosts /etc/resolv.conf /etc/pip.conf /etc/ssl/certs/ca-certificates.crt; do
        test ! -e "$file" || install -D -m 644 "$file" "$root$file"
    done
    for file in .config/pip/pip.conf .pip/pip.conf; do
        test ! -e "$HOME/$file" || install -D -o $uid -m 600 "$HOME/$file" "$root/home/tester/$file"
    done
}

# Copy the tracked and untracked files that git does not ignore, skipping deleted ones.
copy_checkout() {
    mkdir -p "$root$checkout"
    find "$root$checkout" -mindepth 1 -maxdepth 1 ! -name .venv -exec rm -rf {} +
    git ls-files -z --cached --others --exclude-standard |
        tar --null --files-from=- --ignore-failed-read --warning=no-failed-read --create |
        tar --extract --no-same-owner --directory="$root$checkout"
    chown -R $uid "$root$checkout"
}

# Run a command in the system. Its mounts and processes end with it.
# Usage: enter online|offline UID COMMAND ...
enter() {
    network=
    [ "$1" = online ] || network=--net
    setpriv --pdeathsig KILL unshare --mount --pid $network --fork --kill-child sh contrib/chroot.sh "$suite" "$@" 9>&-
}

# Keep only the variables for package sources and tests. A local directory of wheels is not visible inside.
clean_environment() {
    case ${PIP_FIND_LINKS:-} in /*) unset PIP_FIND_LINKS ;; esac
    for name in $(awk 'BEGIN { for (name in ENVIRON) print name }' | grep -x '[A-Za-z_][A-Za-z0-9_]*' |
        grep -Eixv 'pip_.*|(https?|no|all)_proxy|ssl_cert_(file|dir)|requests_ca_bundle|pytest_addopts|test_.*'); do
        unset "$name"
    done
    export PATH=/usr/bin:/bin LANG=C.UTF-8
}

run_inside() {
    [ "$1" = online ] || ip link set lo up
    user=$2
    shift 2
    mount --bind "$root" "$root"
    cd "$root"
    mkdir -p dev/shm outside
    mount -t proc proc proc
    mount -t sysfs -o ro sysfs sys
    mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
    mount -t tmpfs -o mode=1777 tmpfs dev/shm
    mount -t tmpfs -o mode=1777 tmpfs tmp
    # Use pivot_root, not chroot, so that a process entering this mount namespace sees the same root.
    pivot_root . outside
    clean_environment
    cd $checkout
    umount --lazy /outside
    # This shell stays as process 1, which reaps orphans.
    HOME=$(getent passwd "$user" | cut -d : -f 6) setpriv --reuid "$user" --regid "$(id -g "$user")" --clear-groups "$@"
}

if [ $# -gt 1 ]; then
    shift
    run_inside "$@"
    exit
fi

[ "$(id -u)" = 0 ] || missing "This needs root:" "    sudo make debian"
mkdir -p build/tests
rm -f build/tests/skipped
exec 9>"$root.lock"
flock 9
test -e "$root/complete" || make_system
copy_settings
copy_checkout

venv=$root$checkout/.venv
installed=$venv/.installed-$(digest pyproject.toml contrib/locks/runtime.lock contrib/locks/dev.lock contrib/bootstrap.sh)
if [ ! -e "$installed" ]; then
    rm -rf "$venv"
    enter online $uid make venv-dev
fi
touch "$installed" "$venv/.ok" "$venv/.dev-ok"

if [ "${RUN:-}" ]; then
    # shellcheck disable=SC2086 # several words
    enter offline $uid make $RUN
    exit
fi
status=0
enter offline $uid env PYTEST_ADDOPTS="${PYTEST_ADDOPTS:-} --list-skips=$checkout/skipped" make --keep-going test || status=$?
sort -u "$root$checkout/skipped" >build/tests/skipped
cp build/tests/skipped "$root$checkout/skipped"
enter offline 0 .venv/bin/pytest -q -rfE @skipped || status=$?
exit $status
