"""`cert add --backend --allow` with Debian's nginx and Caddy, seen from a laptop with curl."""

import base64
import ssl
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging.application_site import PASSPHRASE
from tests.system.packaging.backend_host import (
    FILES,
    RESET,
    STATE,
    add,
    boot,
    both_proxies,
    fetch_echo,
    grant,
    list_site_findings,
    require_old_site,
    start,
)
from tests.system.packaging.deployment_site import PRIMARY, WAIT_S
from tests.system.packaging.proxy_host import ADDRESS, OUTSIDER, ProxyHost

pytestmark = [*needs_debian_host, pytest.mark.long]

ON_PRIMARY = " ".join(PRIMARY)


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory) -> Iterator[ProxyHost]:
    with boot(tmp_path_factory) as host:
        for person in ("anna", "ben"):
            host.make_phone(person, ON_PRIMARY)
        yield host


@pytest.fixture
def host(shared_host) -> ProxyHost:
    shared_host.site.shell(RESET)
    return shared_host


def require_refused(host, name, options=""):
    status, page = host.visit(f"https://{name}", f"-i {options}")
    assert status == 403, page
    assert "certmesh-check:" in page.lower()
    assert page.replace("\r", "").partition("\n\n")[2]


def require_only_anna(host, name):
    seen = eventually(lambda: fetch_echo(host, name, host.present("anna")), WAIT_S)
    assert seen["remote-user"] == "anna"
    require_refused(host, name, host.present("ben"))
    require_refused(host, name)


@both_proxies
def test_site_admits_only_its_list(host, proxy):
    start(host, proxy)
    label = f"photos-{proxy}"
    name = f"{label}.local"
    anna = host.present("anna")
    before = host.site.shell(STATE)
    assert "anna" in add(host, label, "--allow ana", Exit.FAILED).stderr
    assert host.site.shell(STATE) == before

    assert "anna (anna-phone)" in add(host, label, "--allow anna").stdout
    require_only_anna(host, name)
    require_old_site(host)
    assert not host.run("grep -rl anna /etc/certmesh-sites /etc/nginx /etc/caddy || true").stdout
    assert "127.0.0.1" in host.ask("certmesh trust check")["address"]
    for header in ("Remote-User: root", "Connection: Remote-User"):
        assert fetch_echo(host, name, f"{anna} --http1.1 -H '{header}'")["remote-user"] == "anna"
    assert fetch_echo(host, name, f"{anna} -d abc")["size"] == 3
    require_refused(host, name, "-H 'Remote-User: anna' -d abc")
    # A certificate is public, so only the handshake may supply it.
    pem = host.run("openssl x509 -in /srv/anna.pem").stdout
    for text in (quote(pem), base64.b64encode(ssl.PEM_cert_to_DER_cert(pem)).decode()):
        require_refused(host, name, f"-H 'X-Client-Cert: {text}'")
    expire = "openssl x509 -in crt -signkey key -days -1"
    for command in ("cat crt", expire):
        pair = host.run(f"cd /srv/old && {command} && cat key").stdout
        host.root.with_name("stranger.pem").write_text(pair)
        require_refused(host, name, host.present("stranger"))
    status, page = host.visit(f"https://{name}", f"{anna} --interface {OUTSIDER}")
    assert (status, OUTSIDER in page) == (403, True)

    def is_enforced():
        sites = host.ask(f"{ON_PRIMARY} host show nas")["sites"]
        return [one["state"] for one in sites if one["service"] == label] == ["enforced"]

    eventually(is_enforced, WAIT_S)
    shown = host.ask(f"certmesh cert show {label}")
    assert shown["admitted"] == ["anna"]
    assert not host.ask(shown["add_command"])["changed"]
    assert not host.ask(f"certmesh cert add {label} --backend 3000")["changed"]
    host.run(f"certmesh cert edit {label} --backend 3001 --network any --yes")
    require_only_anna(host, name)
    assert not list_site_findings(host)
    host.site.wait_until_healthy()

    host.run(f"{ON_PRIMARY} person disallow anna {label} --yes")
    eventually(lambda: require_refused(host, name, anna) is None, WAIT_S)
    again = host.run(f"certmesh cert edit {label} --allow anna", Exit.ATTENTION)
    assert "person allow anna" not in again.stderr
    require_refused(host, name, anna)
    host.run(f"{ON_PRIMARY} person allow anna {label}@nas")
    require_only_anna(host, name)

    assert "took anna off" in host.run(f"certmesh cert remove {label} --yes").stdout
    assert host.ask("certmesh trust check")["sites"] == []
    require_old_site(host)


OTHER_SITE = {
    "nginx": "location /app/ { proxy_pass http://localhost:3000/; }",
    "caddy": "http://other.lan {\n\treverse_proxy localhost:3000\n}\n",
}
OWN_LINES = {
    "nginx": ("api.conf", "location /api/ { proxy_pass http://127.0.0.1:3001; }"),
    "caddy": ("api.caddy", "reverse_proxy /api/* 127.0.0.1:3001"),
}


@both_proxies
def test_guard_among_the_users_own_configuration(host, proxy):
    start(host, proxy, more=OTHER_SITE[proxy])
    label = f"wiki-{proxy}"
    name = f"{label}.local"
    file, line = OWN_LINES[proxy]
    host.run(f"mkdir -p /etc/{proxy}/certmesh.d/{label}.d")
    host.site.write(f"/etc/{proxy}/certmesh.d/{label}.d/{file}", f"{line}\n")
    assert "only this host" not in add(host, label).stderr
    said = host.run(f"certmesh cert edit {label} --allow anna --yes", Exit.ATTENTION).stderr
    assert "avoids the list" in said
    require_only_anna(host, name)
    (finding,) = list_site_findings(host)
    assert "avoids the list" in finding["detail"]
    forged = f"{host.present('anna')} -H 'Remote-User: root' -H 'Remote_User: root'"
    seen = fetch_echo(host, f"{name}/api/", forged)
    assert (seen["port"], seen["remote-user"], "remote_user" in seen) == (3001, "anna", False)

    host.run(f"rm /etc/certmesh-sites/{label}.json")  # as on a restored machine
    add(host, label, status=Exit.CONFLICT)
    add(host, label, "--allow none", Exit.ATTENTION)
    require_only_anna(host, name)

    assert "took anna off" in host.run(f"certmesh cert edit {label} --unset allow --yes").stdout
    assert "remote-user" not in fetch_echo(host, f"{name}/api/", "-H 'Remote-User: root'")
    host.run(f"certmesh cert edit {label} --allow ben --yes", Exit.ATTENTION)
    eventually(lambda: require_refused(host, name, host.present("anna")) is None, WAIT_S)


def test_advice_repairs_own_lines_and_an_edited_site(host):
    start(host, "nginx")
    own = "/etc/nginx/certmesh.d/crm.d/x.conf"
    location = "location /x/ { proxy_pass http://127.0.0.1:3000; include proxy_params; %s }\n"
    host.run("mkdir -p /etc/nginx/certmesh.d/crm.d")
    host.site.write(own, location % "")
    assert "pose as" in add(host, "crm", "--allow anna", Exit.ATTENTION).stderr
    require_only_anna(host, "crm.local")
    forged = f"{host.present('anna')} -H 'Remote-User: ben'"
    assert fetch_echo(host, "crm.local/x/", forged)["remote-user"] == "ben"
    findings = host.ask("certmesh doctor", Exit.ATTENTION)["findings"]
    (hint,) = (one["hint"] for one in findings if one["check"] == "sites")
    host.site.write(own, location % hint.partition(": ")[2])
    host.run("systemctl reload nginx")
    eventually(lambda: fetch_echo(host, "crm.local/x/", forged)["remote-user"] == "anna", WAIT_S)
    assert not list_site_findings(host)

    file = FILES["nginx"].format("crm")
    host.run(f"sed -i 's|auth_request /|#&|' {file}; systemctl reload nginx")
    eventually(lambda: fetch_echo(host, "crm.local"), WAIT_S)
    assert "#auth_request" in host.run("certmesh cert edit crm", Exit.CONFLICT).stderr
    host.run(f"rm {file}; systemctl reload nginx; certmesh cert edit crm --yes")
    require_only_anna(host, "crm.local")
    host.run("certmesh cert edit crm --unset allow --yes")
    assert "remote-user" not in fetch_echo(host, "crm.local/x/", forged)


@both_proxies
def test_printed_steps_bring_back_a_proxy_without_its_certificates(host, proxy):
    start(host, proxy)
    guarded = f"hr-{proxy}"
    plain = f"menu-{proxy}"
    add(host, guarded, "--allow anna")
    add(host, plain, "--backend 3001")

    def list_steps():
        steps = host.ask(f"{ON_PRIMARY} host show nas")["replacement"]
        lines = [one["command"] for one in steps if one["place"] == "host"]
        return lines if sum("--backend" in line for line in lines) == 2 else None

    steps = eventually(list_steps, WAIT_S)
    for records in ("/etc/certmesh-sites", ""):
        host.run(f"systemctl stop {proxy} certmesh")
        services = "/var/lib/certmesh/certs/_services"
        host.run(f"rm -rf {records} /etc/ssl/certmesh /etc/certmesh-deploy/* {services}/*")
        host.run(f"systemctl start certmesh; ! systemctl start {proxy}")
        eventually(lambda: host.run("certmesh cert list"), WAIT_S)
        for line in steps:
            host.run(f"{line} --yes" if "--backend" in line else line)
        require_only_anna(host, f"{guarded}.local")
        assert fetch_echo(host, f"{plain}.local")["port"] == 3001
        require_old_site(host)


def test_guard_is_added_and_removed_only_on_request(host):
    start(host, "nginx")
    add(host, "notes")
    host.run("certmesh cert edit notes --allow anna --yes")
    require_only_anna(host, "notes.local")

    edit = "sed -i 's/,\"has_list\":true//' /var/lib/certmesh/certs/_services/notes.json"
    host.run(f"runuser -u certmesh -- {edit}")
    grant(host, "notes", "notes.local", "notes.home.arpa")
    host.run("certmesh cert edit notes --add-name notes.home.arpa --yes")
    require_only_anna(host, "notes.home.arpa")

    host.run("certmesh trust check --disable </dev/null", Exit.USAGE)
    require_only_anna(host, "notes.local")
    host.run("certmesh trust check --disable --yes")
    assert host.visit("https://notes.local", host.present("anna"))[0] == 500
    (finding,) = list_site_findings(host)
    host.run(finding["hint"])
    require_only_anna(host, "notes.local")

    host.run("certmesh cert edit notes --unset allow </dev/null", Exit.USAGE)
    require_refused(host, "notes.local")
    host.run("certmesh cert edit notes --unset allow --yes")
    assert "remote-user" not in fetch_echo(host, "notes.local")
    assert host.ask("certmesh trust check")["sites"] == []
    host.site.wait_until_healthy()


def test_guard_waits_for_a_choice_of_caddys_strict_sni(host):
    def fetch_through_tunnel():
        return host.visit("https://other.lan", "-k -H 'Host: old.lan'")[0]

    other = "other.lan {\n\ttls /srv/old/crt /srv/old/key\n}\n"
    start(host, "caddy", more=other, has_sni_choice=False)
    before = host.site.shell(STATE)
    assert "strict_sni_host" in add(host, "shop", "--allow anna", Exit.CONFLICT).stderr
    printed = host.run("certmesh trust check --for caddy --site shop.lan --yes", Exit.CONFLICT)
    assert "strict_sni_host" in printed.stderr
    assert (host.site.shell(STATE), fetch_through_tunnel()) == (before, 401)

    start(host, "caddy", more=other)
    host.run("systemctl reload caddy")
    add(host, "shop", "--allow anna")
    require_only_anna(host, "shop.local")
    assert fetch_through_tunnel() == 401


def test_list_applies_after_a_rollover_and_a_reboot_without_the_ca(host):
    start(host, "nginx")
    add(host, "books", "--allow anna")
    show = f"cat {FILES['nginx'].format('books')}"
    text = host.run(show).stdout
    for step in (f"start {' '.join(PASSPHRASE)}", "status --wait 3m", "finish --yes"):
        host.run(f"{ON_PRIMARY} ca rollover {step}")
    host.root.write_text(host.run("cat /srv/atlas/trust/ca.pem").stdout)
    make = "device make anna-tablet --use client --owner anna -o /srv/tablet.pem"
    pair = host.run(f"{ON_PRIMARY} {make} >/dev/null; cat /srv/tablet.pem").stdout
    host.root.with_name("tablet.pem").write_text(pair)
    eventually(lambda: fetch_echo(host, "books.local", host.present("tablet")), WAIT_S)
    require_only_anna(host, "books.local")
    assert host.run(show).stdout == text

    host.site.add_unit("application", "ExecStart=/usr/bin/python3 /srv/application.py 3000")
    host.run(f"systemctl disable caddy; systemctl enable nginx; {ON_PRIMARY} down")
    host.site.host.reboot()
    host.lan.connect(host.site.host, "nas", ADDRESS)
    require_only_anna(host, "books.local")
    host.run("certmesh cert edit books --network any --yes")
    require_only_anna(host, "books.local")
