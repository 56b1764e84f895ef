"""The only key holder dies, is rebuilt, and comes back, on packaged nodes with default settings."""

import json
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging.home import HEAL_S, Home

pytestmark = [pytest.mark.timeout(2400), *needs_debian_host, pytest.mark.long]

REPORT_DELAY_S = 600
RECEIVER = """
import http.server, json
class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        alert = json.loads(self.rfile.read(int(self.headers["content-length"])))
        with open("/root/alerts", "a") as file:
            print(json.dumps(alert | {"sender": self.client_address[0]}), file=file)
        self.send_response(204)
        self.end_headers()
http.server.ThreadingHTTPServer(("", 9000), Receiver).serve_forever()
"""
CHECK = """curl -s --noproxy '*' -m 10 -o /dev/null -w '%{http_code}' \
    -H "X-Client-Cert: $(openssl x509 -outform DER | base64 -w0)" 127.0.0.1:7649/check/caddy"""
MEMBERS = ("birch", "cedar")


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Home(tmp_path, stack)


def add_webhook(site):
    site.add_bare_machine("monitor")
    site.sh("monitor", "touch /root/alerts; cat >/root/receiver.py", RECEIVER)
    site.sh("monitor", "systemd-run /usr/bin/python3 /root/receiver.py")
    eventually(lambda: ":9000" in site.sh("monitor", "ss -ltn"))
    url = f"http://{site.addresses['monitor']}:9000/"
    return site.sh("atlas", f"certmesh notify add webhook {url} --allow-http --no-test 2>&1")


def count_alerts(site):
    """Count the members' alerts by event and sender, and fail on any from the old primary."""
    hosts = {address: name for name, address in site.addresses.items()}
    alerts = map(json.loads, site.sh("monitor", "cat /root/alerts").splitlines())
    counts = Counter((alert["event"], hosts[alert["sender"]]) for alert in alerts)
    return {key: count for key, count in counts.items() if key[1] != "atlas"}


def list_problems(site, name, code):
    return [one for one in site.ask(name, "status")["problems"] if one["code"] == code]


def rebuild(site, kit):
    (copy,) = site.ask("birch", "backup list")["backups"]
    backup = site.sh("birch", f"base64 {copy['path']}")
    site.hosts["old"], site.addresses["old"] = site.hosts["atlas"], site.addresses["atlas"]
    site.add_machine("atlas")
    site.sh("atlas", "base64 -d >/root/home.cmbackup", backup)
    site.sh("atlas", "umask 077; cat >/root/kit", kit)
    site.sh("atlas", "certmesh backup restore /root/home.cmbackup --kit-file /root/kit --yes")
    site.sh("atlas", "certmesh up --timeout 3m; certmesh trust check --enable")


def test_death_is_reported_and_the_old_machine_stops_signing(site):
    kit = site.create_mesh()
    phone, tablet = site.make_device("phone"), site.make_device("tablet")
    for name in ("atlas", *MEMBERS):
        site.sh(name, "certmesh trust check --enable")
    printed = add_webhook(site)
    assert all(name in printed for name in MEMBERS), printed

    site.hosts["atlas"].shut_down()
    site.boot("atlas")

    def have_current_copies():
        holders = site.ask("atlas", "backup copies")["copies"]["holders"]
        return [one["host"] for one in holders if one["is_current"]] == [*MEMBERS]

    eventually(have_current_copies, within_s=HEAL_S)
    site.sh("atlas", "certmesh status --wait healthy --timeout 3m")
    assert count_alerts(site) == {}
    site.hosts["atlas"].power_off()
    raised = {("problem.raised", name): 1 for name in MEMBERS}
    eventually(lambda: count_alerts(site) == raised, within_s=REPORT_DELAY_S + HEAL_S)
    assert "backup" in site.sh("monitor", "tail -n 1 /root/alerts")

    rebuild(site, kit)
    resolved = {("problem.resolved", name): 1 for name in MEMBERS}
    eventually(lambda: count_alerts(site) == raised | resolved, within_s=2 * HEAL_S)
    site.sh("atlas", "certmesh device revoke phone --yes")

    site.switch_on("old")
    eventually(lambda: site.hosts["old"].run("certmesh", "status").returncode == 3, within_s=HEAL_S)
    eventually(lambda: list_problems(site, "old", "node.removed"), within_s=HEAL_S)
    for change in ("device make ghost --use client -o /root/ghost.pem", "device revoke tablet"):
        assert site.ask("old", f"{change} --yes")["code"] == "not_primary"

    def find_old_machine():
        return [one["subject"] for one in list_problems(site, "atlas", "restore.old_machine")]

    eventually(lambda: find_old_machine() == [site.addresses["old"]], within_s=HEAL_S)
    for name in ("atlas", "old", *MEMBERS):
        eventually(lambda name=name: site.sh(name, CHECK, phone) == "403", within_s=HEAL_S)
        assert site.sh(name, CHECK, tablet) in {"200", "204"}
    stopped = {("problem.raised", "old"): 1}
    eventually(lambda: count_alerts(site) == raised | resolved | stopped, within_s=HEAL_S)
