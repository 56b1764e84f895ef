#!/bin/sh
# Prepares a root file system for the tests of the platforms in the cache (contrib/cache.sh), and prints its path.
# Debian 12 also gets the packages for an offline upgrade to Debian 13, and Debian 13 gets rpm.
# "arm64" is not a system: it has qemu-user and the C libraries that the arm64 build needs.
# Usage: sh contrib/platforms.sh bullseye|bookworm|trixie|arm64
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
name=$1
packages=systemd-sysv,libpam-systemd,dbus,iproute2,procps,ca-certificates,curl,nginx-light,openssh-server
case $name in
bullseye) packages=$packages,policykit-1 ;;
bookworm) packages=$packages,polkitd,python3 ;;
trixie) packages=$packages,polkitd,rpm ;;
arm64) packages="qemu-user-static libc6-arm64-cross libgcc-s1-arm64-cross libstdc++6-arm64-cross" ;;
*) missing "Unknown platform: $name" ;;
esac
root=$cache/platform-$name-$(echo "$packages" | digest)

# Run this machine's apt, with its proxy settings, on the lists and packages of another system.
# Usage: apt_in ROOT SUITE ARGUMENT...
apt_in() {
    system=$1
    mkdir -p "$system/etc/apt" "$system/var/lib/apt/lists/partial" "$system/var/cache/apt/archives/partial"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $2 main" >"$system/etc/apt/sources.list"
    shift 2
    set -- -qq -y -o Dir="$system" -o APT::Sandbox::User=root "$@"
    apt-get "$@"
}

make_system() {
    unshare --mount debootstrap --variant=minbase --include="$packages" "$name" "$root" "$mirror"
    rm -f "$root"/var/cache/apt/archives/*.deb
    [ "$name" = bookworm ] || return 0
    apt_in "$root" trixie update
    apt_in "$root" trixie full-upgrade --download-only --no-install-recommends
}

unpack_emulator() {
    apt_in "$root" bookworm update
    cd "$root"
    # shellcheck disable=SC2086 # several words
    apt_in "$root" bookworm download $packages
    for file in *.deb; do dpkg-deb --extract "$file" .; done
    rm ./*.deb
}

exec 9>"$root.lock"
flock 9
if [ ! -e "$root/complete" ]; then
    mirror=${MIRROR:-$(debian_archive)}
    echo "preparing $name (once; some minutes; the log is $root.log) ..." >&2
    rm -rf --one-file-system "$root"
    if [ "$name" = arm64 ]; then unpack_emulator; else make_system; fi >"$root.log" 2>&1
    touch "$root/complete"
fi
echo "$root"
