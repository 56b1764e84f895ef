"""`cert add --from` on the packaged node, with certbot, lego, nginx, Postfix and a container.

The tests share one host, and run in order.
"""

import pytest

from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.common.units import DAY_S
from tests.support.packaging.debian_package import build_package, needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging import application_site, debian_host, engines, pebble
from tests.system.packaging.deployment_site import MEMBER, PRIMARY, WAIT_S

pytestmark = needs_debian_host
PRODUCTION, STAGING, BRIEF = 14000, 14001, 14002
BRIEF_S = 420
PORTS = {"www": "443", "mail": "25 -starttls smtp", "dns": "8443"}
DNS_FILES = "/srv/lego/certificates/dns.example.org"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with debian_host.boot_host(tmp_path_factory.mktemp("site")) as host:
        site = application_site.ApplicationSite(host)
        engines.install(site, "docker")
        debian_host.install_debian_packages(host, "postfix")
        site.shell("systemctl enable --now nginx")
        pebble.install(site)
        pebble.Pebble(site, PRODUCTION).start(90 * DAY_S, is_trusted=True, intermediates=3)
        pebble.Pebble(site, STAGING).start(90 * DAY_S, is_trusted=False)
        pebble.Pebble(site, BRIEF).start(BRIEF_S, is_trusted=True)
        site.set_up(build_package(), "--setting", 'health.grace="30s"')
        yield site


def obtain(site):
    """Have each program get or renew its certificate. Return the options that deploy them."""
    ca = pebble.Pebble(site, PRODUCTION)
    return {
        "www": ("--from", ca.certbot("www.example.org"), "--for", "nginx"),
        "mail": ("--from", ca.certbot("mail.example.org"), "--for", "postfix"),
        "dns": ("--from", ca.lego("dns.example.org"), "--container", "dns", "--probe", "8443"),
    }


def fetch_serial(site, label):
    return pebble.fetch_serial(site, f"{label}.example.org", PORTS[label])


def test_three_servers_get_their_certificates(site):
    mount = "-v /etc/ssl/certmesh/dns:/etc/ssl/certmesh/dns:ro"
    engines.create(site, "docker", "dns", 8443, mount)
    for label, options in obtain(site).items():
        done = site.host.run(*MEMBER, "cert", "add", label, *options, "--timeout", "3m")
        assert done.returncode == (Exit.OK if label == "dns" else Exit.ATTENTION), done.stderr
        if label != "dns":
            site.shell(done.stdout[done.stdout.index("\nsudo ") :])
        eventually(lambda label=label: site.get_deployment(label).get("state") == "served", WAIT_S)
        assert fetch_serial(site, label) == site.get_deployment(label)["serial"]
    site.wait_until_healthy()
    for view in (site.host.check_output(*PRIMARY, "status"), site.fetch_dashboard()):
        assert view.count("from Pebble Intermediate CA") == len(PORTS)


@pytest.mark.parametrize("is_ca_off", [False, True])
def test_renewal_reaches_every_server(site, is_ca_off):
    before = {label: fetch_serial(site, label) for label in PORTS}
    if is_ca_off:
        site.host.check_output(*PRIMARY, "down")
    obtain(site)
    for label, earlier in before.items():
        assert site.renew(label) == fetch_serial(site, label) != earlier
    site.host.check_output(*PRIMARY, "up", "--timeout", "3m")
    site.wait_until_healthy()


def test_node_and_ca_have_no_key(site):
    site.host.check_output(*PRIMARY, "backup", "create")
    for label in PORTS:
        key = f"/etc/ssl/certmesh/{label}/key.pem"
        line = site.shell(f"sed -n 3p {key}").strip()
        search = ("grep", "-rlsF", "-e", line)
        places = ("/etc", "/var/lib/certmesh", "/var/log")
        assert key in site.host.run(*search, *places).stdout
        assert not site.host.run("runuser", "-u", "certmesh", "--", *search, *places).stdout
        assert not site.host.run(*search, "/srv/atlas", "/var/lib/certmesh").stdout
        assert line not in site.shell("journalctl --no-pager")


def test_public_site_checks_private_client_certificates(site):
    client = site.make_client("phone")
    ask = ("curl", "-s", "--cert", client, "--connect-to", "::127.0.0.1:")
    assert site.host.check_output(*ask, "https://dns.example.org:8443") == "SUCCESS"


def test_clients_keep_a_valid_certificate_through_each_fault(site):
    source = pebble.Pebble(site, BRIEF).lego("old.example.org")
    site.host.check_output(*MEMBER, "cert", "add", "old", "--from", source)
    production, staging = pebble.Pebble(site, PRODUCTION), pebble.Pebble(site, STAGING)

    def expect_refusal(label, cause):
        serial = fetch_serial(site, label)
        assert site.host.run(*MEMBER, "cert", "renew", label).returncode == Exit.FAILED
        site.wait_for_problem(cause)
        assert fetch_serial(site, label) == serial != ""

    site.shell(f"cp {DNS_FILES}.key /srv/earlier.key")
    production.lego("dns.example.org")
    site.shell(f"cp /srv/earlier.key {DNS_FILES}.key")
    expect_refusal("dns", "does not match")
    staging.lego("dns.example.org")
    expect_refusal("dns", "untrusted CA")
    production.lego("dns.example.org")
    assert site.renew("dns") == fetch_serial(site, "dns")

    override = "/etc/systemd/system/nginx.service.d/idle.conf"
    site.shell(f"mkdir -p $(dirname {override})")
    site.write(override, "[Service]\nExecReload=\nExecReload=/bin/true\n")
    site.shell("systemctl daemon-reload")
    production.certbot("www.example.org")
    expect_refusal("www", "does not serve its new certificate")
    site.shell(f"rm {override}; systemctl daemon-reload")
    assert site.renew("www") == fetch_serial(site, "www")
    site.wait_until_healthy()


def test_stopped_renewer_causes_one_alert_before_the_expiry(site):
    def list_alerts():
        return [alert for alert in site.read_alerts() if "service old" in alert["summary"]]

    (alert,) = eventually(list_alerts, BRIEF_S)
    assert wall_clock_s() < site.get_deployment("old")["not_after"]
    assert alert["event"] == "renewal.failed"
    problem = site.wait_for_problem("/srv/lego/certificates/old.example.org.crt")
    assert problem["code"] == "service.source"


def test_removal_deletes_the_kept_keys_and_leaves_the_source(site):
    assert site.host.path_exists("/etc/certmesh-deploy/old.keys")
    site.host.check_output(*MEMBER, "cert", "remove", "old", "--yes")
    assert not site.host.path_exists("/etc/certmesh-deploy/old.keys")
    assert not site.host.path_exists("/etc/ssl/certmesh/old")
    assert site.host.path_exists("/srv/lego/certificates/old.example.org.key")
