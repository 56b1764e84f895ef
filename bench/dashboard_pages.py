"""How the CPU time of each dashboard page grows with the people and the sites."""

import re
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from bench.report import BenchmarkResult, summarize_samples
from broker.server.authority.sites import lists
from broker.server.authority.sites.visitors import Identity
from broker.server.engine.core.batch import Batch
from broker.wire.certificates.deployments import DeploymentReport, SiteReport
from tests.support.cli.real_console import running_console
from tests.support.mesh import deployment_reports, site_lists
from tests.support.mesh.in_process_mesh import FakeClock, InProcessMesh, install_fake_clock
from tests.support.open_ledgers import close_registered_ledgers_on_exit
from tests.support.pages.route_list import list_dashboard_routes
from tests.support.pages.site_mesh import Session, SiteMesh
from tests.support.ports import reserve_ports
from workers.console.service import ConsoleService
from workers.shared.httpserver.routes import Route

HOSTS = ("birch", "cedar", "dune", "elm")
SITES_PER_PERSON = 3
ROUNDS = 5
RATIO_MAX = 5
LEFT_OUT = ("/login/", "/static/", "/trust/", "/audit/", "/certificates/{serial}/download")
"""Files and downloads. Those of the audit log read all of it, which is their purpose."""


class Dashboard(NamedTuple):
    """A login to a filled mesh, and a URL for each of its pages."""

    session: Session
    urls: dict[str, str]

    def time_cpu_s(self, page: str) -> float:
        """Return the CPU time of the console, the broker and a minimal client."""
        started_s = time.process_time()
        self.session.open(self.urls[page])
        return time.process_time() - started_s


def measure() -> list[BenchmarkResult]:
    """The figures are those of the worst page. Each page's own go to standard error."""
    times_s = []
    ratios = []
    with (
        install_fake_clock() as clock,
        run_dashboard(clock, people=50, sites=20) as small,
        run_dashboard(clock, people=500, sites=200) as large,
    ):
        for page in small.urls:
            rounds = [(small.time_cpu_s(page), large.time_cpu_s(page)) for _ in range(ROUNDS)]
            small_s, large_s = map(statistics.median, zip(*rounds, strict=True))
            times_s.append(large_s)
            ratios.append(large_s / small_s)
            sys.stderr.write(
                f"{page:34} {small_s * 1000:6.1f} {large_s * 1000:6.1f} ms {ratios[-1]:5.1f}\n"
            )
    return [
        summarize_samples("page_cpu", [max(times_s) * 1000], "ms"),
        summarize_samples("page_cpu_ratio", [max(ratios)], "", at_most=RATIO_MAX),
    ]


@contextmanager
def run_dashboard(clock: FakeClock, *, people: int, sites: int) -> Iterator[Dashboard]:
    listen = {"enroll": "127.0.0.1:7642", "link_port": reserve_ports(1)}
    with tempfile.TemporaryDirectory(prefix="cm-") as home, close_registered_ledgers_on_exit():
        mesh = InProcessMesh.open(Path(home), clock, *HOSTS, listen=listen, heartbeat={})
        serial = _add_sites(mesh, sites)
        _add_people(mesh, people, sites)
        mesh.step_all_nodes()
        with running_console(mesh["atlas"].broker) as console:
            session = Session(SiteMesh(mesh).create_login_url("admin"))
            yield Dashboard(session, _list_urls(console, session, serial))


def _add_sites(mesh: InProcessMesh, count: int) -> str:
    """Spread the sites over the hosts, and return the serial number of one's certificate."""
    for first, host in enumerate(HOSTS):
        reports: list[DeploymentReport] = []
        for number in range(first, count, len(HOSTS)):
            label = f"site{number}"
            issued = deployment_reports.issue(mesh, host, label)
            site = SiteReport(f"{label}.home.arpa:443", "enforced")
            reports.append(replace(issued, sites=(site,)))
        mesh[host].deployments = tuple(reports)
        mesh[host].report_own_certificate()
    return reports[0].serial


def _add_people(mesh: InProcessMesh, count: int, sites: int) -> None:
    """Give each a phone and some sites. The first site admits everybody.

    The lists are journaled directly, because requests would take minutes.
    """
    atlas = mesh["atlas"]
    ledger = atlas.broker.ledger
    admitted: list[list[Identity]] = [[] for _ in range(sites)]
    for number in range(count):
        person = Identity(f"person{number}")
        site_lists.make_device(atlas, f"phone{number}", person.name)
        admitted[0].append(person)
        for step in range(1, SITES_PER_PERSON):
            admitted[(number + step) % (sites - 1) + 1].append(person)

    def start_lists(batch: Batch) -> None:
        for number, people in enumerate(admitted):
            host = mesh[HOSTS[number % len(HOSTS)]]
            guest = ledger.find_service(host.peer.member_id, f"site{number}")
            service = lists.find_service(ledger, guest.guest_id) if guest else None
            assert service is not None
            lists.start(ledger, batch, service, people)

    atlas.broker.dispatch_request_batch([], start_lists)


def _list_urls(console: ConsoleService, session: Session, serial: str) -> dict[str, str]:
    """Return a URL for each route, so that a new page is measured too, and some searches."""
    session.open("/phone", person="newcomer")
    examples = {
        "/access/end": "/access/end?name=person1",
        "/certificates/{serial}/revoke": f"/certificates/{serial}/revoke",
        "/deployments/{name}": "/deployments/site0@birch",
        "/guests/{name}": "/guests/phone1",
        "/members/{host}": "/members/birch",
        "/people/{name}": "/people/person1",
        "/people/{name}/sites": "/people/person1/sites?asked=site1@cedar",
        "/phone/{id}": session.path,
        "/processes/{name}": "/processes/broker",
    }
    routes = list_dashboard_routes(console)
    paths = [r.path for r in routes if r.method == "GET" and not r.path.startswith(LEFT_OUT)]
    urls = {path: examples.get(path, path) for path in paths}
    if unknown := [url for url in urls.values() if re.search(r"\{\w+\}", url)]:
        raise RuntimeError(f"no example for {', '.join(unknown)}")
    searches = (f"{r.path}?q=person1" for r in routes if _has_search(r))
    return urls | {url: url for url in searches}


def _has_search(route: Route) -> bool:
    return route.method == "GET" and any(parameter.name == "q" for parameter in route.query)
