"""The arm64 package as a member of an amd64 mesh, and as the CA of an amd64 member."""

import json
from datetime import UTC, datetime

from contrib.packages import formats, manual, openssl, targets
from tests.support.packaging.debian_package import lay_out_package, needs_debian_host
from tests.system.packaging.platforms import emulator

pytestmark = needs_debian_host
JOIN_AND_RENEW = """
cd "$1"
for arch in amd64 arm64; do mkdir $arch; tar -C $arch -xf ./*-$arch.tar --strip-components=1; done
arm64/bin/python3 -c 'import platform, psycopg; print(platform.machine(), psycopg.pq.__impl__)'
atlas() { amd64/bin/certmesh --home "$PWD/atlas" --operator ann --timeout 5m "$@"; }
pi() { arm64/bin/certmesh --home "$PWD/pi" --timeout 5m "$@" >&2; }
show_serial() {
    live=pi/certs/pi/live
    openssl verify -CAfile atlas/trust/ca.pem $live/fullchain.pem >&2
    openssl x509 -noout -serial -in $live/fullchain.pem
}
atlas init home --node-name atlas --listen 127.0.0.2 --setting 'listen.metrics=""' >/dev/null
atlas up >&2
invite=$(atlas invite create pi --json | grep -o 'cm1:[A-Za-z0-9_=-]*' | head -n 1)
# qemu-user lacks a socket option that mDNS needs.
pi join "$invite" --node-name pi --listen 127.0.0.3 --setting discovery.mdns=false --yes
pi up
show_serial
pi cert renew
show_serial
"""
SERVE_AS_CA = """
cd "$1"
for arch in amd64 arm64; do mkdir $arch; tar -C $arch -xf ./*-$arch.tar --strip-components=1; done
pi() { arm64/bin/certmesh --home "$PWD/pi" --operator ann --timeout 5m "$@"; }
nas() { amd64/bin/certmesh --home "$PWD/nas" --timeout 5m "$@" >&2; }
pi init home --node-name pi --listen 127.0.0.2 --setting discovery.mdns=false >/dev/null
pi up >&2
invite=$(pi invite create nas --json | grep -o 'cm1:[A-Za-z0-9_=-]*' | head -n 1)
nas join "$invite" --node-name nas --listen 127.0.0.3 --setting 'listen.metrics=""' --yes
nas up
nas cert renew
pi version --json >version.json
pi doctor --json >doctor.json || test $? = 3
# Each order of loading must work, because both use one copy of the libraries.
arm64/bin/python3 -c 'import ssl, psycopg'
arm64/bin/python3 -c 'import psycopg, ssl'
arm64/bin/python3 -c 'import _hashlib'
"""


def pack_both(home):
    for target in targets.TARGETS.values():
        formats.pack_tar(lay_out_package(target), target, "1.0-1", home, compress=False)


def test_arm64_ca_runs_on_the_supported_openssl_that_the_package_names(home):
    pack_both(home)
    emulator.run_script(SERVE_AS_CA, home)
    version = json.loads((home / "version.json").read_text())["openssl"].split()[1]
    assert openssl.is_supported(version, datetime.now(UTC).date())  # noqa: TID251 (as the build does)
    findings = json.loads((home / "doctor.json").read_text())["findings"]
    assert [one["state"] for one in findings if one["check"] == "package"] in (["ok"], ["skip"])
    components = (home / "arm64/licenses/COMPONENTS").read_text().splitlines()
    assert [line.split()[1] for line in components if line.startswith("openssl ")] == [version]
    page = (manual.DOCS / "reference/platforms.md").read_text()
    assert f"| arm64 | {version.rpartition('.')[0]} |" in page


def test_arm64_member_joins_and_renews(home):
    pack_both(home)
    machine, driver, first, second = emulator.run_script(JOIN_AND_RENEW, home).split()
    assert (machine, driver) == ("aarch64", "binary")
    assert first != second
