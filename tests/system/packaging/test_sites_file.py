"""`cert apply` on a packaged primary with Debian's nginx and Caddy, seen from a laptop."""

import json
import signal
from pathlib import Path

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import needs_debian_host
from tests.support.polling import eventually
from tests.system.packaging import backend_host
from tests.system.packaging.backend_host import (
    FILES,
    STATE,
    both_proxies,
    count_reloads,
    fetch_echo,
    list_site_findings,
    require_old_site,
)
from tests.system.packaging.deployment_site import MEMBER, WAIT_S
from tests.system.packaging.proxy_host import ADDRESS
from tests.system.packaging.sites_file_host import (
    APPLY,
    FILE,
    create_mesh,
    describe_guarded,
    fetch_status,
    start_applications,
    wait_for_page,
    write,
)

pytestmark = [*needs_debian_host, pytest.mark.long]

OPEN = {"backend": 3000, "allow": ["everyone"]}
CHECKS = {"nginx": "nginx -t", "caddy": f"caddy validate --config {backend_host.CADDYFILE}"}
DEPLOYMENTS = "curl -s --unix-socket /var/lib/certmesh/run/api.sock http://node/v1/deployments"


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory):
    with backend_host.boot(tmp_path_factory, set_up=create_mesh) as host:
        host.make_phone("anna")
        start_applications(host)
        script = Path(__file__).with_name("step_by_step.py")
        host.site.write("/srv/step_by_step.py", script.read_text())
        yield host


@pytest.fixture
def host(shared_host, proxy):
    """Pruning is much faster than one `cert remove` for each site."""
    shared_host.site.shell(backend_host.RESET)
    backend_host.start(shared_host, proxy)
    yield shared_host
    shared_host.site.write(FILE, '[services.last]\nname = "last.home.arpa"\nto = "/srv/last"\n')
    shared_host.run(f"{APPLY} --prune")
    assert list_labels(shared_host) == {"last"}
    require_old_site(shared_host)


def list_labels(host):
    return {row["service"] for row in host.site.ask(*MEMBER, "cert", "list")["services"]}


def wait_until_served(host, labels):
    """Wait for the node's own probe of each site, after which it has no reason to reload."""

    def check():
        found = json.loads(host.run(f"{DEPLOYMENTS}?host=nas").stdout)["deployments"]
        states = {one["name"]: one["state"] for one in found if one["name"] in labels}
        assert states == dict.fromkeys(labels, "served")
        return True

    eventually(check, WAIT_S)


def require_sites(host, sites, domain="local"):
    for label, keys in sites.items():
        name = f"{label}.{domain}"
        person = "anna" if "anna" in keys["allow"] else ""
        assert wait_for_page(host, name, person)["port"] == keys["backend"]
        assert fetch_status(host, name) == (403 if person else 200)


@pytest.mark.parametrize(("proxy", "count"), [("nginx", 50), ("caddy", 6)])
def test_one_file_sets_up_all_sites_and_one_default_names_them(host, proxy, count):
    sites = {
        f"{proxy}{number}": describe_guarded(number) if number % 5 else OPEN
        for number in range(count)
    }
    for domains in (["local"], ["local", "apps.home.arpa"]):
        write(host, sites, domain=domains)
        before = (host.site.shell(STATE), count_reloads(host))
        host.run(f"{APPLY} --dry-run", Exit.ATTENTION)
        assert (host.site.shell(STATE), count_reloads(host)) == before

        assert host.ask(APPLY)["changed"]
        for domain in domains:
            require_sites(host, sites, domain)
        wait_until_served(host, sites)
        assert count_reloads(host) - before[1] in {1, 2}

        after = (host.site.shell(STATE), count_reloads(host))
        host.run(f"{APPLY} --dry-run")
        assert not host.ask(APPLY)["changed"]
        host.site.write(FILE, host.run("certmesh cert export").stdout)
        assert not host.ask(APPLY)["changed"]
        assert (host.site.shell(STATE), count_reloads(host)) == after
    require_old_site(host)
    assert list_site_findings(host) == []
    host.run("certmesh status")


@pytest.mark.parametrize("proxy", ["nginx"])
def test_site_that_the_proxy_refuses_leaves_every_site_as_it_was(host, proxy):
    write(host, {"kept": OPEN})
    host.run(APPLY)
    wait_until_served(host, {"kept"})
    host.run(f"mkdir -p /etc/{proxy}/certmesh.d/typo.d")
    host.site.write(f"/etc/{proxy}/certmesh.d/typo.d/own.conf", "nonsense on;")
    write(host, {"kept": OPEN | {"backend": 3001}, "good": OPEN, "typo": OPEN})
    before = (host.site.shell(STATE), count_reloads(host))
    host.run(APPLY, Exit.FAILED)
    assert (host.site.shell(STATE), count_reloads(host)) == before
    require_sites(host, {"kept": OPEN})


def write_round(host, proxy, number):
    """Each round adds a site, changes one, and leaves out the one that the last round added."""
    changing = OPEN | {"backend": 3000 + number % 2}
    sites = {f"changing-{proxy}": changing, f"new-{proxy}{number}": describe_guarded(number)}
    write(host, sites)
    return sites


def run_until(host, proxy, step):
    python = ("/usr/lib/certmesh/bin/python3", "-I", "/srv/step_by_step.py")
    words = (*APPLY.split()[1:], "--prune")
    return json.loads(host.site.host.check_output(*python, CHECKS[proxy], step, *words))


def finish(host, proxy, sites, removed):
    host.run(f"systemctl restart {proxy}")
    require_old_site(host)
    assert fetch_echo(host, f"changing-{proxy}.local")
    assert not any(fetch_status(host, f"{one}.local") == 200 for one in (removed, [*sites][1]))
    host.run(f"{APPLY} --prune")
    require_sites(host, sites)
    assert not host.has(FILES[proxy].format(removed))
    assert list_labels(host) == set(sites)
    host.run(f"{APPLY} --prune --dry-run")


@both_proxies
def test_proxy_starts_after_a_kill_at_any_step_and_the_next_run_finishes(host, proxy):
    write_round(host, proxy, 0)
    assert run_until(host, proxy, "")["status"] == Exit.OK
    write_round(host, proxy, 1)
    whole = run_until(host, proxy, "")
    assert whole["status"] == Exit.OK
    assert any("systemctl reload" in step for step in whole["steps"])
    steps = [step for step in dict.fromkeys(whole["steps"]) if proxy == "nginx" or proxy in step]
    print(*steps, sep="\n")  # noqa: T201 (shown on failure)
    for number, step in enumerate(steps, start=2):
        print("killing at", step)  # noqa: T201
        sites = write_round(host, proxy, number)
        assert run_until(host, proxy, step)["status"] == -signal.SIGKILL
        finish(host, proxy, sites, f"new-{proxy}{number - 1}")
    assert list_site_findings(host) == []


@pytest.mark.parametrize("proxy", ["nginx"])
def test_proxy_starts_after_a_power_cut_and_the_next_run_finishes(host, proxy):
    write_round(host, proxy, 98)
    host.run(f"{APPLY} --prune")
    sites = write_round(host, proxy, 99)
    wait_until_served(host, {"new-nginx98"})
    reloads = count_reloads(host)
    host.run(f"touch /run/hold; systemd-run {APPLY} --prune")
    eventually(lambda: count_reloads(host) > reloads, WAIT_S)
    host.site.host.reboot()
    host.lan.connect(host.site.host, "nas", ADDRESS)
    host.site.shell(backend_host.START_APPLICATIONS)
    start_applications(host)
    host.run("certmesh up --timeout 3m")
    finish(host, proxy, sites, "new-nginx98")
