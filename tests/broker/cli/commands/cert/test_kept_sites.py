"""`cert guard` against an imitated proxy. Real ones are in tests/system."""

from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.cli.api import site_list
from broker.cli.commands.cert.services import certs
from broker.cli.commands.cert.services.guard import tls_end
from broker.cli.commands.cert.services.sites import defaults, guard, shared, transaction
from broker.common.deploy import add_command
from broker.common.deploy.service import ServiceDescription, read_config
from broker.common.errors import ConflictError
from broker.common.host import resolver
from broker.common.host.service_files import SERVICES_DIR
from broker.common.proxy import answers, inspection, kinds, process, site_records, templates
from broker.common.proxy.configuration import Forwarder, Gap, Route
from broker.common.proxy.fragments import kept
from broker.common.proxy.fragments.base import Fragments, Lines
from broker.common.proxy.site_records import Trial
from broker.common.proxy.survey import Survey
from broker.common.proxy.usability import check as usability
from broker.common.proxy.usability.verdicts import Verdict
from broker.common.runtime.exit_codes import Exit
from broker.common.settings.loading import load_settings
from broker.server.holders.roster import replacement
from broker.server.monitoring.health import deployments
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.hosts.replacement import KeptSite, ServiceSetup
from broker.wire.monitoring.problems import ProblemCode
from tests.support.mesh.site_lists import list_sites, make_device
from tests.support.services.fake_proxies import FakeHost
from tests.support.services.running_proxy import RunningProxy
from workers.renewal.services import site_monitor

pytestmark = pytest.mark.long

NAME = "photos.example.org"
URL = f"tcp://{NAME}:443"
GUARD = f"cert guard {NAME} --for nginx --backend 127.0.0.1:2283 --allow anna --yes"


class KeptProxy(RunningProxy):
    """The user's site is `is_referring`, with `gaps`. Its fragments are files named *.guard."""

    container = None
    engine = ""
    has_own_network = False
    is_referring = is_unloaded = False
    gaps = setup = ()
    release = 1

    def add_line(self):
        self.is_referring = True
        self.answers[NAME] = (403, True)

    def delete_line(self):
        self.is_referring = False
        del self.answers[NAME]

    def find_public_port(self):
        return 443

    def list_routes(self):
        return {*super().list_routes(), Route(NAME, self.port, is_tls=True)}

    def list_forwarders(self):
        return iter(())

    def has_unloaded_change(self):
        return self.is_unloaded

    def require_safe_reload(self):
        pass


class FakeFragments(Fragments):
    def choose_file(self, label):
        return self.current.directory / f"{label}.guard"

    def list_missing_setup(self):
        return list(self.current.setup)

    def plan(self, site, _file):
        text = f"{templates._TITLE.format(site.label)}{site.check} {site.user_headers}\n"
        text += f"{self.current.release} {templates.STATUS_HEADER} {templates._REVISION}\n"
        return Trial(templates.add_revision(text))

    def iter_remarks(self, _site):
        return iter(())

    def describe_reference(self, _site, file):
        return Lines("to the site", f"include {file};")

    def is_referenced(self, _label, _file):
        return self.current.is_referring

    def iter_gaps(self, _site, _file):
        yield from self.current.gaps if self.current.is_referring else [Gap("no line", "add it")]


class Reader:
    describe_reload_cost = staticmethod(str)

    def __call__(self, proxy):
        return proxy


@pytest.fixture
def proxy(real_mesh, monkeypatch, tmp_path):
    make_device(real_mesh["atlas"], "anna-phone", "anna")
    real_mesh["atlas"].broker.paths.settings.touch()
    with KeptProxy(tmp_path) as running:
        running.host = FakeHost(monkeypatch, tmp_path)
        running.host.listeners[running.port] = [ip_address("127.0.0.1")]
        running.paths = real_mesh["atlas"].broker.paths
        monkeypatch.setitem(kinds.READERS, "nginx", Reader())
        monkeypatch.setitem(kept.KINDS, "nginx", FakeFragments)
        for module, name, value in (
            (site_records.os, "chown", lambda *_, **__: None),
            (templates, "HTTPS_PORT", running.port),
            (tls_end, "HTTPS_PORT", running.port),
            (transaction, "PAUSE_MS", 0),
            (transaction, "ATTEMPTS", 2),
            (process, "find", lambda kind, *_: running if kind == "nginx" else None),
            (resolver, "resolve_all", lambda names: dict.fromkeys(names, frozenset())),
            (defaults, "require_root", lambda _: None),
            (shared, "update_units", lambda _: None),
            (guard, "_start_check", lambda *_: None),
            (usability, "judge_all", lambda _, sites: {one.label: Verdict() for one in sites}),
            (certs.ServiceFiles, "wait", lambda *_: None),
        ):
            monkeypatch.setattr(module, name, value)
        yield running


@pytest.fixture
def run(certmesh):
    def run(line, status=Exit.OK):
        done = certmesh(*line.split())
        assert done.status == status, done.out + done.err
        return done.out + done.err

    return run


@pytest.fixture
def guarded(proxy, run):
    run(GUARD, Exit.ATTENTION)
    proxy.add_line()
    run(GUARD)
    return proxy


def inspect(proxy):
    found = inspection.inspect(Survey(proxy), proxy.paths.home).findings
    return [(one.code, one.is_acceptable) for one in found]


def list_tested(proxy):
    return load_settings(proxy.paths.settings).check.sites


def read_service(proxy):
    return read_config(proxy.paths.certificates / SERVICES_DIR, "photos")


def test_site_is_guarded_only_by_the_second_run(proxy, run, real_mesh):
    assert "photos.guard;" in run(GUARD, Exit.ATTENTION)
    assert list_sites(real_mesh["atlas"]) == {"photos@atlas": ("anna",)}
    assert (inspect(proxy), list_tested(proxy), read_service(proxy).has_list) == ([], (), False)
    proxy.add_line()
    assert f"{NAME} admits anna (anna-phone)" in run(GUARD.removesuffix(" --yes"))
    assert (inspect(proxy), list_tested(proxy), read_service(proxy).has_list) == ([], (URL,), True)
    assert proxy.reloads == 1


@pytest.mark.parametrize(
    "fault",
    [
        {"gaps": [Gap("/api skips the check", "guard it")]},
        {"answers": {}},
        {"answers": {NAME: (403, False)}},
        {"is_unloaded": True},
    ],
)
def test_site_with_a_gap_or_without_a_refusal_is_not_guarded(proxy, run, fault):
    run(GUARD, Exit.ATTENTION)
    proxy.add_line()
    vars(proxy).update(fault)
    assert "admits anna" not in run(f"{GUARD} --backend-exposed", Exit.ATTENTION)
    assert list_tested(proxy) == ()


def test_setup_and_dry_run_change_nothing(proxy, run, real_mesh):
    assert "include" in run(f"{GUARD} --dry-run")
    proxy.setup = [Lines("to its Compose file", "volumes: []")]
    assert "volumes" in run(GUARD, Exit.ATTENTION)
    assert (site_records.list_all(), list_sites(real_mesh["atlas"]), proxy.reloads) == ([], {}, 0)


def test_deleted_line_is_a_problem_that_no_option_accepts(guarded, run):
    guarded.delete_line()
    assert inspect(guarded) == [(ProblemCode.CHECK_AVOIDABLE, False)]
    run(GUARD, Exit.ATTENTION)
    assert list_tested(guarded) == (URL,)


def test_exposed_application_is_reported_until_accepted(guarded, run):
    guarded.host.listeners[2283] = [ip_address("0.0.0.0")]  # noqa: S104 (nothing is bound)
    assert inspect(guarded) == [(ProblemCode.CHECK_AVOIDABLE, True)]
    stamp = site_records.DIRECTORY.stat().st_ctime_ns  # the node inspects when this changes
    run(GUARD, Exit.ATTENTION)
    assert site_records.DIRECTORY.stat().st_ctime_ns != stamp
    run("cert edit photos --backend-exposed")
    assert read_service(guarded).is_exposed


@pytest.mark.parametrize("also", [(), ("localhost:2283",)], ids=["moved", "second"])
def test_backend_option_hides_no_way_around(guarded, monkeypatch, also):
    site = Forwarder(NAME, ("localhost:3000", *also))
    monkeypatch.setattr(guarded, "list_forwarders", lambda: [site])
    guarded.host.listeners[3000] = [ip_address("0.0.0.0")]  # noqa: S104 (nothing is bound)
    assert inspect(guarded) == [(ProblemCode.CHECK_AVOIDABLE, True)]


def test_removal_keeps_the_site_closed_until_its_line_is_gone(guarded, run, real_mesh):
    file = Path(site_records.read("photos").file)
    assert f"include {file};" in run("cert remove photos --yes", Exit.ATTENTION)
    assert file.exists()
    assert (list_sites(real_mesh["atlas"]), list_tested(guarded)) == ({}, ())
    guarded.delete_line()
    assert inspect(guarded) == []
    run("cert remove photos --yes")
    assert (file.exists(), site_records.list_all()) == (False, [])


def test_removal_that_cannot_empty_the_list_changes_nothing(guarded, run, monkeypatch):
    monkeypatch.setattr(site_list, "fetch", lambda *_: None)
    assert "admits nobody" not in run("cert remove photos --yes", Exit.CONFLICT)
    assert (list_tested(guarded), read_service(guarded).has_list) == ((URL,), True)
    guarded.delete_line()
    run("cert remove photos --yes")


@pytest.mark.usefixtures("guarded")
@pytest.mark.parametrize("line", ["cert list --services", "cert dns"])
def test_views_do_not_show_the_name_that_only_the_list_uses(run, line):
    assert "certmesh-list" not in run(line)


def test_report_has_no_expiry_that_would_pass_for_the_sites():
    setup = ServiceSetup(kept=KeptSite(NAME, "nginx", ""))
    report = DeploymentReport("photos", "installed", not_after=2000, setup=setup)
    assert deployments._describe_service("nas", report, 1000, is_new=False).not_after is None
    assert deployments._describe_service("nas", report, 3000, is_new=False).not_after == 2000


@pytest.mark.usefixtures("guarded")
def test_fragment_stays_while_the_proxy_is_stopped(run, monkeypatch):
    monkeypatch.setattr(process, "find", lambda *_: None)
    run("cert remove photos --yes", Exit.ATTENTION)
    assert site_records.read("photos").is_live


@pytest.mark.usefixtures("guarded")
def test_no_other_command_turns_it_into_a_written_site(run):
    before = site_records.read("photos")
    run("cert add photos --backend 2283 --allow none --yes", Exit.CONFLICT)
    run("cert add photos --yes", Exit.CONFLICT)
    for options in ("--unset allow", "--unset backend", "--network any", "--add-name a.local"):
        run(f"cert edit photos {options} --yes", Exit.USAGE)
    assert site_records.read("photos") == before
    site_records.delete("photos")
    run("cert add photos --yes", Exit.CONFLICT)
    run("cert edit photos --backend 1 --allow none --yes", Exit.CONFLICT)


def test_other_name_or_label_cannot_take_a_guard(guarded, run):
    run(f"{GUARD} --label other", Exit.CONFLICT)
    run(GUARD.replace(".org", ".net"), Exit.CONFLICT)
    assert len(site_records.list_all()) == 1
    assert guarded.reloads == 1


@pytest.mark.usefixtures("guarded")
def test_recorded_line_recovers_a_lost_record_or_fragment(run):
    before = site_records.read("photos")
    site_records.delete("photos")
    run(before.command)
    Path(before.file).unlink()
    run(before.command)
    assert site_records.read("photos") == before
    assert before.read_file() == before.text


def test_changed_fragment_is_undone_if_the_site_opens(guarded, run, monkeypatch):
    before = site_records.read("photos")
    statuses = iter([(200, False), (403, True)])
    monkeypatch.setattr(guarded, "reload", lambda: guarded.answers.update({NAME: next(statuses)}))
    run("cert edit photos --user-header X-User --yes", Exit.CONFLICT)
    assert before.read_file() == before.text


def test_site_is_tested_at_this_host_and_never_by_its_name(guarded):
    settings = load_settings(guarded.paths.settings)
    plan = site_monitor.plan_test(URL, settings, site_records.list_tested())
    assert (plan.targets, plan.fallback) == (("tcp://127.0.0.1:443",), "")


@pytest.mark.parametrize(
    ("certificate", "is_said"),
    [("*.example.org from CN=CDN", True), ("router.lan from CN=router", False), ("", False)],
)
def test_only_another_certificate_for_the_name_is_a_cdn(proxy, monkeypatch, certificate, is_said):
    ask = answers.ask
    far = answers.Answer(is_open=True, certificate=certificate)
    monkeypatch.setattr(resolver, "resolve_all", lambda _: {NAME: {"127.0.0.9"}})
    monkeypatch.setattr(answers, "ask", lambda q: far if q.address == "127.0.0.9" else ask(q))
    assert bool(tls_end.describe_other_end(proxy, NAME)) == is_said


def test_site_with_only_plain_http_is_refused(proxy, monkeypatch):
    monkeypatch.setattr(proxy, "list_routes", lambda: {Route(NAME, 80, is_tls=False)})
    with pytest.raises(ConflictError, match="tunnel"):
        tls_end.require_https(proxy, NAME)


@pytest.mark.parametrize(
    "line",
    [
        f"{NAME} --allow anna",
        f"{NAME} --backend 1",
        f"{NAME} --backend 1 --allow everyone",
        f"{NAME} --backend 1 --allow anna --label A_b",
        "*.example.org --backend 1 --allow anna",
        "10.0.0.1 --backend 1 --allow anna",
    ],
)
@pytest.mark.usefixtures("real_broker")
def test_bad_options_are_a_usage_error(run, line):
    run(f"cert guard {line}", Exit.USAGE)


def test_replacement_step_guards_the_site_and_admits_nobody():
    site = KeptSite(NAME, "caddy", "docker:proxy")
    config = ServiceDescription("pics", backend="app:80", user_header="X-User", kept=site)
    report = DeploymentReport("pics", "installed", setup=replace(config, has_list=True).setup)
    command = replacement._build_deployment("pics", report).command
    assert command == f"certmesh {' '.join(add_command.list_words(config))}"
    assert command == (
        f"certmesh cert guard {NAME} --label pics --container docker:proxy --backend app:80 "
        "--user-header X-User --allow none"
    )
    assert report.foreign_names == (NAME,)
