"""Presets on servers in use: add, follow the printed steps, renew and reboot.

Each server starts with its owner's certificate and access rules, which a client on the LAN checks.
"""

import json
from dataclasses import dataclass

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.support.services.third_party_programs import find_program_or_skip_test
from tests.system.packaging import application_site, debian_host
from tests.system.packaging.deployment_site import ROOT_PEM
from tests.system.packaging.lan import NETWORK, open_lan

pytestmark = needs_debian_host
PACKAGES = ("caddy", "dovecot-imapd", "mariadb-server", "slapd", "ldap-utils", "cockpit-ws")
ADDRESS = f"{NETWORK}.3"
OWN_CERT, OWN_KEY = "/etc/ssl/old/own.crt", "/etc/ssl/old/own.key"
OWNERS_FILES = """
mkdir /etc/ssl/old
cd /etc/ssl/old
create() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$1 \
        -addext "subjectAltName=DNS:$2" -keyout $1.key -out $1.crt
}
create own '*.home.arpa'
create old.lan old.lan
create ann ann.lan
chmod 644 *
useradd --create-home --shell /bin/sh --password "$(openssl passwd -6 sesame)" ann
"""
"""certmesh's certificates replace `own`. The proxies' second site, old.lan, must keep its own."""
CADDY = """
site() {
    echo "$1 {
        tls /etc/ssl/old/$2.crt /etc/ssl/old/$2.key {
            client_auth {
                mode require_and_verify
                trusted_ca_cert_file /etc/ssl/old/ann.crt
            }
        }
        respond OK
    }"
}
printf '{\nskip_install_trust\n}\n' >/etc/caddy/Caddyfile
(site old.lan old.lan; site caddy.home.arpa own) >>/etc/caddy/Caddyfile
systemctl restart caddy
"""
EDIT_CADDY = f"""
sed -i "s,tls {OWN_CERT} {OWN_KEY},$(cat /srv/settings)," /etc/caddy/Caddyfile
systemctl reload caddy
"""
TRAEFIK_UNIT = """
User=daemon
ExecStart=traefik --entrypoints.web.address=:8443 --providers.file.directory=/etc/traefik \
    --ping.manualrouting=true --global.checknewversion=false
"""
TRAEFIK = """
mkdir -p /etc/traefik
cat >/etc/traefik/sites.yml <<'EOF'
http:
  routers:
    old: {rule: Host(`old.lan`), service: ping@internal, tls: {options: family}}
    app: {rule: Host(`traefik.home.arpa`), service: ping@internal, tls: {options: family}}
tls:
  options:
    family:
      clientAuth: {caFiles: [/etc/ssl/old/ann.crt], clientAuthType: RequireAndVerifyClientCert}
  certificates:
    - {certFile: /etc/ssl/old/old.lan.crt, keyFile: /etc/ssl/old/old.lan.key}
    - {certFile: /etc/ssl/old/own.crt, keyFile: /etc/ssl/old/own.key}
EOF
systemctl start traefik
"""
EDIT_TRAEFIK = """
sites=$(grep -v own.crt /etc/traefik/sites.yml; sed 1,/certificates:/d /srv/settings)
echo "$sites" >/etc/traefik/sites.yml
"""
DOVECOT = f"""
case $(dovecot --version) in
2.3.*) setting='ssl_%s = <%s\n' ;;
*) setting='ssl_server_%s_file = %s\n' ;;
esac
printf "$setting" cert {OWN_CERT} key {OWN_KEY} >/etc/dovecot/conf.d/99-own.conf
echo 'ssl = required' >>/etc/dovecot/conf.d/99-own.conf
systemctl restart dovecot
"""
MARIADB = f"""
mariadb -e "CREATE USER app@localhost; CREATE USER ann IDENTIFIED BY 'sesame' REQUIRE X509"
cat >/etc/mysql/mariadb.conf.d/99-own.cnf <<EOF
[mariadbd]
bind_address = 0.0.0.0
require_secure_transport = on
ssl_ca = /etc/ssl/old/ann.crt
ssl_cert = {OWN_CERT}
ssl_key = {OWN_KEY}
EOF
systemctl restart mariadb
"""
SLAPD = f"""
ldapmodify -Q -Y EXTERNAL -H ldapi:/// <<EOF
dn: cn=config
changetype: modify
replace: olcTLSCertificateFile
olcTLSCertificateFile: {OWN_CERT}
-
replace: olcTLSCertificateKeyFile
olcTLSCertificateKeyFile: {OWN_KEY}
-
replace: olcSecurity
olcSecurity: simple_bind=128

dn: olcDatabase={{0}}config,cn=config
changetype: modify
replace: olcRootPW
olcRootPW: sesame
EOF
systemctl restart slapd
"""
COCKPIT = rf"""
cp {OWN_CERT} /etc/cockpit/ws-certs.d/own.cert
cp {OWN_KEY} /etc/cockpit/ws-certs.d/own.key
install /dev/stdin /usr/bin/cockpit-bridge <<'EOF'
#!/bin/sh
printf '31\n\n{{"command":"init","version":1}}'
cat >/dev/null
EOF
systemctl start systemd-user-sessions cockpit.socket
"""
"""The login is Cockpit's own. Only the session that follows it is a stand-in."""

CLIENTS = """
exec 2>&1
cd /etc/ssl/old
ca=$1
ann='--cert ann.crt --key ann.key'
ann_sql='--ssl-cert=ann.crt --ssl-key=ann.key'
fetch() { curl -q --silent --max-time 30 --cacert $ca "$@" || echo " exit $?"; }
web() { fetch --write-out ' %{http_code}' "$@"; }
sql() {
    mariadb --no-defaults -h mariadb.home.arpa -uann --ssl-ca=$ca --ssl-verify-server-cert \
        -Ne 'SELECT CURRENT_USER' "$@"
}
ldap() { LDAPTLS_CACERT=$ca ldapsearch -xLLL -H ldap://slapd.home.arpa -b cn=config "$@" dn; }
"""


@dataclass(frozen=True)
class Server:
    """A server in use.

    `visits` maps a client's command to a part of its output, and starts with one that is admitted.
    `edit` puts printed settings where the advice says. Without it, `cert add` prints commands.
    """

    port: int
    configure: str
    visits: dict[str, str]
    starttls: str = ""
    edit: str = ""


def list_proxy_visits(preset: str, port: int) -> dict[str, str]:
    return {
        f"web https://{preset}.home.arpa:{port} $ann": "OK 200",
        f"web https://{preset}.home.arpa:{port}": " 000",
        f"web https://old.lan:{port} --cacert old.lan.crt $ann": "OK 200",
        f"web https://old.lan:{port} --cacert old.lan.crt": " 000",
    }


IMAP_VISITS = {
    "fetch imaps://dovecot.home.arpa -u ann:sesame": "INBOX",
    "fetch imaps://dovecot.home.arpa": "exit 21",  # the command is refused
    "fetch imap://dovecot.home.arpa -u ann:sesame": "exit 67",  # no login without TLS
}
SQL_VISITS = {
    "sql $ann_sql -psesame": "ann@%",
    "sql $ann_sql": "Access denied",
    "sql -psesame": "Access denied",
}
LDAP_VISITS = {
    "ldap -ZZ -D cn=admin,cn=config -w sesame": "dn: cn=config",
    "ldap -ZZ": "No such object",
    "ldap -D cn=admin,cn=config -w sesame": "Confidentiality required",
}
COCKPIT_VISITS = {
    "web https://cockpit.home.arpa:9090/cockpit/login -u ann:sesame": "csrf-token",
    "web https://cockpit.home.arpa:9090/cockpit/login -o /dev/null": " 401",
}
PRESETS = {
    "caddy": Server(443, CADDY, list_proxy_visits("caddy", 443), edit=EDIT_CADDY),
    "traefik": Server(8443, TRAEFIK, list_proxy_visits("traefik", 8443), edit=EDIT_TRAEFIK),
    "dovecot": Server(993, DOVECOT, IMAP_VISITS),
    "mariadb": Server(3306, MARIADB, SQL_VISITS, "mysql"),
    "slapd": Server(389, SLAPD, LDAP_VISITS, "ldap"),
    "cockpit": Server(9090, COCKPIT, COCKPIT_VISITS),
}
DENIED = {"mariadb": "/etc/mysql", "slapd": "/etc/ldap"}
"""The servers that are first kept from reading their files, and their configuration."""
PROBES = """
from broker.common.host.tls_probe import fetch_certificate_chain
from broker.common.settings.probe_target import TLSProbeTarget
for _ in range(200):
    fetch_certificate_chain(TLSProbeTarget("mysql", "127.0.0.1", 3306), "", 30)
"""


def visit(lan, site, preset: str, ca: str) -> None:
    """Check who is admitted and who is refused, with clients that trust `ca`."""

    def run(command: str) -> str:
        return lan.run_client_of(site.host, CLIENTS + command, ca).stdout

    def is_up() -> bool:
        assert admitted in run(login), login
        return True

    (login, admitted), *others = PRESETS[preset].visits.items()
    eventually(is_up)
    for command, part in others:
        assert part in run(command), command


def check_undo(site, unit: str, setup: str) -> None:
    """Paste a setup while the server may not read its new files, as under an AppArmor profile."""
    drop_in = f"/etc/systemd/system/{unit}.service.d"
    site.shell(f"""mkdir -p {drop_in}
    printf '[Service]\\nInaccessiblePaths={DENIED[unit]}/certmesh\\n' >{drop_in}/deny.conf
    systemctl daemon-reload""")
    snapshot = f"""find {DENIED[unit]} /usr/local/share/ca-certificates -name certmesh -prune -o \
        -type f -printf '%m %u ' -exec sha256sum {{}} ';' | sort"""
    before = site.shell(snapshot)
    done = site.host.run("sh", given=setup.encode())
    assert done.returncode != 0, done
    assert site.shell(snapshot) == before
    site.shell(f"systemctl is-active {unit}; rm {drop_in}/deny.conf; systemctl daemon-reload")
    site.shell(f"systemctl reset-failed {unit}; systemctl restart {unit}")  # leaves the sandbox


@pytest.fixture(scope="module")
def lan(tmp_path_factory):
    hosts = tmp_path_factory.mktemp("laptop") / "hosts"
    names = " ".join(f"{preset}.home.arpa" for preset in PRESETS)
    hosts.write_text(f"127.0.0.1 localhost\n{ADDRESS} nas old.lan {names}\n{NETWORK}.100 laptop\n")
    with open_lan(hosts) as lan:
        yield lan


@pytest.fixture(scope="module")
def site(lan, tmp_path_factory):
    """A host on which each preset has been added to a server in use, and configured."""
    with application_site.boot(tmp_path_factory.mktemp("site")) as site:
        lan.connect(site.host, "nas", ADDRESS)
        site.write("/etc/hostname", "nas\n")
        debian_host.install_debian_packages(site.host, *PACKAGES)
        site.copy_in(find_program_or_skip_test("traefik"), "/usr/local/bin/traefik")
        site.add_unit("traefik", TRAEFIK_UNIT)
        site.shell(OWNERS_FILES)
        for preset, server in PRESETS.items():
            site.shell(server.configure)
            visit(lan, site, preset, OWN_CERT)
            probe = "--probe 8443" if preset == "traefik" else ""
            done = site.add(preset, f"--json --for {preset} {probe}", Exit.ATTENTION)
            visit(lan, site, preset, OWN_CERT)
            printed = json.loads(done.stdout)
            if server.edit:
                site.write("/srv/settings", printed["settings"])
            elif preset in DENIED:
                check_undo(site, preset, printed["setup"])
                visit(lan, site, preset, OWN_CERT)
            site.shell(server.edit or printed["setup"])
        yield site


@pytest.mark.parametrize("preset", PRESETS)
def test_access_is_unchanged_after_the_printed_steps_and_a_renewal(lan, site, preset):
    server = PRESETS[preset]
    site.wait_until_served(preset, server.port, server.starttls)
    visit(lan, site, preset, ROOT_PEM)
    assert site.renew(preset) == site.fetch_serial(preset, server.port, server.starttls)
    visit(lan, site, preset, ROOT_PEM)


def test_mariadb_keeps_sessions_admits_logins_after_many_probes_and_stays_stopped(site):
    site.shell("systemd-run --unit session mariadb -h 127.0.0.1 -uapp --ssl -e 'DO SLEEP(900)'")
    eventually(lambda: "SLEEP(900)" in site.shell("mariadb -e 'SHOW PROCESSLIST'"))
    site.renew("mariadb")
    site.shell("systemctl is-active session; systemctl stop session")
    python = site.shell("sed -n 's/^ExecStart=//p' /etc/systemd/system/certmesh-deploy@.service")
    site.host.check_output(python.split()[0], "-Ic", PROBES)
    site.shell("mariadb -h 127.0.0.1 -uapp --ssl -e 'DO 1'")

    site.shell("systemctl stop mariadb")
    site.make_client("phone")
    site.revoke("phone", "mariadb")
    assert site.host.run("systemctl", "is-active", "mariadb").returncode != 0
    site.shell("systemctl start mariadb")


def test_services_serve_their_certificates_after_a_reboot(lan, site):
    site.reboot()
    lan.connect(site.host, "nas", ADDRESS)
    for preset, server in PRESETS.items():
        site.wait_until_served(preset, server.port, server.starttls)
        visit(lan, site, preset, ROOT_PEM)
