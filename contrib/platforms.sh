#!/bin/sh
# Prepares a root file system for the tests of the platforms in the cache (contrib/cache.sh), and prints its path.
# Debian 12 also gets the packages for an offline upgrade to Debian 13, and Debian 13 gets rpm.
# Debian unstable stands in for Ubuntu 26.04. It gets sudo-rs, the Rust coreutils and the servers' AppArmor profiles.
# "arm64" is not a system: it has qemu-user and the C libraries that the arm64 build needs.
# Usage: sh contrib/platforms.sh bullseye|bookworm|trixie|sid|arm64
set -eu
cd "$(dirname "$0")/.."
. contrib/cache.sh
name=$1
packages=systemd-sysv,libpam-systemd,dbus,iproute2,procps,ca-certificates,curl,nginx-light,openssh-server
confined="apparmor apparmor-profiles nginx-common apache2 haproxy postgresql-common mosquitto
    postfix caddy dovecot-core mariadb-server slapd cockpit-ws"
case $name in
bullseye) packages=$packages,policykit-1 ;;
bookworm) packages=$packages,polkitd,python3 ;;
trixie) packages=$packages,polkitd,rpm ;;
sid) packages="$(echo "$packages" | tr , ' ') polkitd adduser openssh-client sudo-rs rust-coreutils apparmor" ;;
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

# debootstrap cannot resolve unstable's virtual packages, so apt installs the rest.
make_unstable() {
    unshare --mount debootstrap --variant=minbase sid "$root" "$mirror"
    # shellcheck disable=SC2086 # several words
    apt_in "$root" sid update && apt_in "$root" sid install --download-only --no-install-recommends $packages
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
    # shellcheck disable=SC2016,SC2086 # the inner shell expands these
    unshare --mount --pid --net --fork sh -ec 'mount -t proc proc "$0/proc"; mount --rbind /dev "$0/dev"
        exec chroot "$0" env -i PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive \
            apt-get install -qq -y --no-download --no-install-recommends "$@"' "$root" $packages
    rm -f "$root/usr/sbin/policy-rc.d" "$root"/var/cache/apt/archives/*.deb
    mkdir -p "$root/srv/profiles" && cd "$root/srv/profiles"
    # shellcheck disable=SC2086 # several words
    apt_in "$root" sid download $confined
    for file in *.deb; do
        dpkg-deb --fsys-tarfile "$file" | tar -x --wildcards '*apparmor*' 2>/dev/null || true # most ship none
    done
    ls ./*.deb >packages && rm ./*.deb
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
    case $name in
    arm64) unpack_emulator ;;
    sid) make_unstable ;;
    *) make_system ;;
    esac >"$root.log" 2>&1
    touch "$root/complete"
fi
echo "$root"
