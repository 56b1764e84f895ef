"""What the primary says of a guarded site is what a visitor finds, on a packaged member."""

import json
from collections.abc import Iterator

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging.backend_host import FILES, RESET, add, boot, grant, start
from tests.system.packaging.deployment_site import PRIMARY, WAIT_S
from tests.system.packaging.proxy_host import ProxyHost

pytestmark = [*needs_debian_host, pytest.mark.long]

ON_PRIMARY = " ".join(PRIMARY)
SECOND_SITE = """
server {
    listen 8080;
    location / { proxy_pass http://127.0.0.1:3000; }
}
"""


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory) -> Iterator[ProxyHost]:
    with boot(tmp_path_factory) as host:
        for person in ("anna", "ben", "cara"):
            host.make_phone(person, ON_PRIMARY)
        yield host


@pytest.fixture
def host(shared_host) -> ProxyHost:
    shared_host.site.shell(RESET)
    start(shared_host, "nginx")
    return shared_host


def find_site(host, label):
    sites = host.ask(f"{ON_PRIMARY} host show nas")["sites"]
    return next(one for one in sites if one["service"] == label)


def add_enforced(host, label, names):
    add(host, label, f"--allow {names}")

    def is_enforced():
        site = find_site(host, label)
        return site["state"] == "enforced" and not {"untested", "uninspected"} & {*site["caveats"]}

    eventually(is_enforced, WAIT_S)


def list_problems(host, command):
    status = json.loads(host.site.shell(f"{command} status --json || true"))
    return [(one["code"], one["subject"]) for one in status["problems"]]


def test_removal_at_a_site_that_stopped_asking_the_check_exits_with_8(host):
    add_enforced(host, "chat", "anna,ben,cara")
    done = host.ask(f"{ON_PRIMARY} person disallow ben chat")
    assert (done["site_states"], done.get("problems", [])) == ({"chat@nas": "enforced"}, [])
    assert host.visit("https://chat.local", host.present("ben"))[0] == 403

    file = FILES["nginx"].format("chat")
    host.run(f"cp {file} /run/chat.conf")
    try:
        host.run(f"sed -i '/^ *auth_request /d' {file} && systemctl reload nginx")
        eventually(lambda: host.visit("https://chat.local", host.present("ben"))[0] == 200, WAIT_S)
        done = host.ask(f"{ON_PRIMARY} person disallow anna chat --wait 1m", Exit.WAITING)
        assert done["site_states"] == {"chat@nas": "bypassed"}
        done = host.ask(f"{ON_PRIMARY} device revoke cara-phone --yes", Exit.WAITING)
        assert done["checks"]["bypassed"] == ["nas"]
    finally:
        host.run(f"cp /run/chat.conf {file} && systemctl reload nginx")
    eventually(lambda: find_site(host, "chat")["state"] == "enforced", WAIT_S)


def test_second_site_for_the_application_reaches_every_view(host):
    add_enforced(host, "photos", "anna,ben")
    host.site.write("/etc/nginx/sites-enabled/second", SECOND_SITE)
    host.run("systemctl reload nginx")
    host.site.shell(
        f"{ON_PRIMARY} person disallow ben photos || true"
    )  # which starts an inspection

    problem = ("check.avoidable", "photos@nas")
    eventually(lambda: problem in list_problems(host, ON_PRIMARY), WAIT_S)
    assert problem in list_problems(host, "certmesh")
    assert find_site(host, "photos")["state"] == "bypassed"
    assert "may be open" in host.site.shell("certmesh cert show photos || true")
    host.ask(f"{ON_PRIMARY} person disallow anna photos", Exit.WAITING)

    host.run("rm /etc/nginx/sites-enabled/second && systemctl reload nginx")
    eventually(lambda: problem not in list_problems(host, ON_PRIMARY), 3 * WAIT_S)
    assert find_site(host, "photos")["state"] == "enforced"


def test_sites_that_are_added_together_are_all_tested_without_a_restart(host):
    def list_workers():
        workers = host.ask("certmesh ps")["workers"]
        return {one["pid"] for one in workers if one["service"] == "renewal"}

    add_enforced(host, "first", "anna")
    before = list_workers()
    assert before
    for label in ("books", "films"):
        grant(host, label)
    line = "certmesh cert add {} --backend {} --allow anna --yes"
    books = line.format("books", 3001)
    films = line.format("films", 3002)
    host.run("systemd-run --collect /usr/bin/python3 /srv/application.py 3002")
    host.run(f"{books} & books=$!; {films} && wait $books")
    for label in ("first", "books", "films"):
        eventually(lambda label=label: "untested" not in find_site(host, label)["caveats"], WAIT_S)
        assert f"{label}.local" in host.run("certmesh config show").stdout
    host.run("certmesh cert remove books --yes")
    assert list_workers() == before
