"""A source that changes for the worse, and Traefik's file as a source, on the packaged node.

The tests share one host, and run in order.
"""

import base64
import json

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.units import DAY_S
from tests.support.packaging.debian_package import build_package, needs_debian_host
from tests.support.polling import eventually
from tests.support.services.third_party_programs import find_program_or_skip_test
from tests.system.packaging import application_site, debian_host, pebble
from tests.system.packaging.deployment_site import MEMBER, PRIMARY, WAIT_S

pytestmark = needs_debian_host
USUAL, HALF_A_DAY, FOR_TRAEFIK = 14000, 14001, 14002
WWW, RETIRED, MAIL = "www.example.org", "old.example.org", "mail.example.org"
LIVE = f"/etc/letsencrypt/live/{WWW}"
ACME_JSON = "/srv/traefik/acme.json"
TRAEFIK_LIFETIME_S = 21 * 60
"""Traefik looks once a minute, and renews such a certificate when 20 minutes are left."""
RESOLVER = "--certificatesresolvers.public.acme"
TRAEFIK_UNIT = f"""
Environment=LEGO_CA_CERTIFICATES={pebble.API_CERTIFICATE}
ExecStart=traefik --entrypoints.web.address=127.0.0.1:8080 --ping.entrypoint=web \
    --global.checknewversion=false --providers.file.filename=/srv/traefik/sites.yml \
    {RESOLVER}.storage={ACME_JSON} {RESOLVER}.caserver=https://127.0.0.1:{FOR_TRAEFIK}/dir \
    {RESOLVER}.httpchallenge.entrypoint=web {RESOLVER}.certificatesduration=1
"""
TRAEFIK_SITES = f"""
http:
  routers:
    blog: {{rule: Host(`blog.example.org`), service: ping@internal, tls: {{certResolver: public}}}}
    mail: {{rule: Host(`{MAIL}`), service: ping@internal, tls: {{certResolver: public}}}}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with debian_host.boot_host(tmp_path_factory.mktemp("site")) as host:
        site = application_site.ApplicationSite(host)
        debian_host.install_debian_packages(host, "nginx", "postfix", "sudo")
        site.shell("systemctl enable --now nginx")
        pebble.install(site)
        pebble.Pebble(site, USUAL).start(90 * DAY_S, is_trusted=True)
        pebble.Pebble(site, HALF_A_DAY).start(DAY_S // 2, is_trusted=True)
        pebble.Pebble(site, FOR_TRAEFIK).start(TRAEFIK_LIFETIME_S, is_trusted=True)
        site.copy_in(find_program_or_skip_test("traefik"), "/usr/local/bin/traefik")
        site.shell("mkdir /srv/traefik")
        site.write("/srv/traefik/sites.yml", TRAEFIK_SITES)
        site.add_unit("traefik", TRAEFIK_UNIT)
        site.shell("systemctl start traefik")
        site.set_up(build_package(), "--setting", 'health.grace="30s"')
        yield site


def add_and_paste(site, label, *options):
    done = site.host.run(*MEMBER, "cert", "add", label, *options, "--timeout", "3m")
    assert done.returncode == Exit.ATTENTION, done.stdout + done.stderr
    site.shell(done.stdout[done.stdout.index("\nsudo ") :])
    eventually(lambda: site.get_deployment(label).get("state") == "served", WAIT_S)


def read_serial(site, pem):
    text = site.host.check_output("openssl", "x509", "-noout", "-serial", given=pem)
    return text.partition("=")[2].strip().lower().lstrip("0")


def read_source_serial(site):
    return read_serial(site, site.shell(f"cat {LIVE}/cert.pem").encode())


def renew_with_certbot(site, port, *other_names):
    pebble.Pebble(site, port).certbot(WWW, *other_names)
    return read_source_serial(site)


def test_renewal_into_a_directory_of_the_applications_user_is_served(site):
    renew_with_certbot(site, USUAL, RETIRED)
    site.shell("useradd app; chown -R app: /etc/letsencrypt/live /etc/letsencrypt/archive")
    add_and_paste(site, "www", "--from", LIVE, "--for", "nginx")
    renewed = renew_with_certbot(site, USUAL, RETIRED)
    assert site.renew("www") == pebble.fetch_serial(site, WWW, "443") == renewed
    site.wait_until_healthy()


def test_source_that_goes_back_does_not_replace_the_newer_certificate(site):
    newer = pebble.fetch_serial(site, WWW, "443")
    for name in ("cert", "chain", "fullchain", "privkey"):
        site.shell(f"ln -sf ../../archive/{WWW}/{name}1.pem {LIVE}/{name}.pem")
    assert read_source_serial(site) != newer
    assert site.host.run(*MEMBER, "cert", "renew", "www").returncode == Exit.FAILED
    problem = site.wait_for_problem("older certificate")
    assert pebble.fetch_serial(site, WWW, "443") == newer
    assert f"certmesh cert edit www --from {LIVE}/fullchain.pem" in problem["remedy"]
    site.host.check_output(*MEMBER, "cert", "edit", "www", "--from", LIVE)
    assert pebble.fetch_serial(site, WWW, "443") == read_source_serial(site)

    # certbot's first run only repairs its links.
    assert renew_with_certbot(site, USUAL, RETIRED) == newer
    renewed = renew_with_certbot(site, HALF_A_DAY, RETIRED)
    assert site.renew("www") == pebble.fetch_serial(site, WWW, "443") == renewed
    site.wait_until_healthy()


def test_name_that_is_dropped_in_the_last_day_does_not_take_the_other_along(site):
    renewed = renew_with_certbot(site, USUAL)
    site.host.run(*MEMBER, "cert", "renew", "www")
    eventually(lambda: pebble.fetch_serial(site, WWW, "443") == renewed, WAIT_S)
    problem = site.wait_for_problem(RETIRED)
    remedy = f"certmesh cert edit www --from {LIVE}/fullchain.pem"
    assert remedy in problem["remedy"]
    site.shell(remedy)
    site.wait_until_healthy()
    assert pebble.fetch_serial(site, WWW, "443") == renewed


def test_mail_server_follows_the_renewals_of_a_running_traefik(site):
    def read_traefiks_serial():
        stored = json.loads(site.shell(f"cat {ACME_JSON}"))["public"]["Certificates"]
        (entry,) = [each for each in stored if each["domain"]["main"] == MAIL]
        return read_serial(site, base64.b64decode(entry["certificate"]))

    def fetch_mail_serial():
        return pebble.fetch_serial(site, MAIL, "25 -starttls smtp")

    process = site.shell("systemctl show -p MainPID traefik")
    add_and_paste(site, "mail", "--from", ACME_JSON, "--name", MAIL, "--for", "postfix")
    first = fetch_mail_serial()
    assert first
    eventually(lambda: read_traefiks_serial() != first, WAIT_S)
    assert site.renew("mail") == fetch_mail_serial() != first
    assert site.shell("systemctl show -p MainPID traefik") == process
    assert "service mail" not in json.dumps(site.ask(*PRIMARY, "status")["problems"])
