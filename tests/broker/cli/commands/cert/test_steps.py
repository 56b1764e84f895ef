"""The steps for a file's plain services, with the node's real worker. Sites are in tests/system."""

from ipaddress import ip_address

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.services import certs, destination
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.steps import entries, execution, health, planning
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.cli.commands.cert.services.steps.records import Action, OptionChange, State, Step
from broker.cli.context import CLIContext
from broker.common.deploy.sites import SITES_FILE, Site
from broker.common.errors import ApprovalPendingError
from broker.common.proxy import site_records
from broker.common.proxy.usability import check, verdicts
from broker.wire.monitoring.problems import ProblemCode
from tests.support.services.fake_proxies import FakeHost
from tests.support.workers.service_cert_harness import ServiceCertHarness

WIKI = "wiki.home.internal"


class Host:
    def __init__(self, worker, home):
        self.worker = worker
        self.ctx = CLIContext(home_option=str(home))
        self.files = ServiceFiles("nas", worker.directory, "wiki")
        self.wakes = 0

    def wake(self, _ctx):
        self.wakes += 1
        self.worker.renew_due_and_get_error()

    def plan(self, *declared, removed=()):
        return planning.plan(self.ctx, declared, removed, command="cert apply sites.toml")

    def apply(self, *declared, removed=()):
        plan = self.plan(*declared, removed=removed)
        assert plan.refusals == ()
        return [outcome.state for outcome in execution.carry_out(self.ctx, plan.steps)]


@pytest.fixture
def host(paths, settings, home, monkeypatch, tmp_path):
    found = Host(ServiceCertHarness(paths, settings), home)
    monkeypatch.setattr(
        ServiceFiles, "open", lambda _, __, label="": replace(found.files, label=label)
    )
    monkeypatch.setattr(certs, "wake_node", found.wake)
    monkeypatch.setattr(service_grants, "try_grant", lambda *_, **__: False)
    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path / "records")
    return found


def declare(label="wiki", kind=Kind.SERVICE, names=(WIKI,), **options):
    return Entry(kind=kind, label=label, names=names, options=options, locations={"": "f:1"})


def test_services_wait_once_and_a_second_run_changes_nothing(host, tmp_path):
    declared = [declare(label, place=f"{tmp_path}/{label}") for label in ("wiki", "docs")]
    assert [step.action for step in host.plan(*declared).steps] == [Action.ADD] * 2
    assert host.files.read_config() is None
    assert (host.apply(*declared), host.wakes) == ([State.DONE] * 2, 1)
    assert [step.action for step in host.plan(*declared).steps] == [Action.NONE] * 2
    assert (host.apply(*declared), host.wakes) == ([State.DONE] * 2, 1)

    (tmp_path / "docs" / "key.pem").unlink()
    assert [step.action for step in host.plan(*declared).steps] == [Action.NONE, Action.CHANGE]
    assert host.apply(declared[0], removed=["docs"]) == [State.DONE] * 2
    assert host.files.list_labels() == ["wiki"]


def test_plan_names_the_options_and_names_that_change(host):
    host.apply(declare())
    (step,) = host.plan(declare(names=("docs.home.internal",), key="p384")).steps
    assert step.options == (OptionChange("key", "p256", "p384"),)
    assert (step.gained, step.lost) == (("docs.home.internal",), (WIKI,))


def test_waiting_name_holds_up_only_its_own_service(host):
    host.apply(declare())

    def wait(*_, **__):
        raise ApprovalPendingError("waiting")

    host.worker.sign_service_csr = wait
    states = host.apply(declare("docs"), declare())
    assert states == [State.WAITING, State.DONE]


def test_command_stays_and_the_nodes_word_never_reaches_root(host, certmesh, monkeypatch):
    assert certmesh("cert", "add", "wiki", "--name", WIKI, "--", "true").status == 0
    assert host.plan(declare()).steps[0].action == Action.NONE
    assert host.apply(declare(key="p384")) == [State.DONE]
    config = host.files.read_config()
    assert (config.key, config.command) == ("p384", ("true",))

    host.files.save(replace(config, root_command=("/bin/false",)), host.files.read_request())
    planned = []
    monkeypatch.setattr(destination, "plan", lambda _, new, __: (planned.append(new) or new, []))
    host.plan(declare())
    assert [one.root_command for one in planned] == [()]


def test_all_faults_are_found_in_one_run(host, tmp_path):
    host.apply(declare())
    plan = host.plan(
        declare(kind=Kind.GUARD, backend="127.0.0.1:80"),
        declare("a", place=f"{tmp_path}/tls"),
        declare("b", place=f"{tmp_path}/x/../tls"),
        declare("c", pkcs12=True),
    )
    assert [refusal.labels for refusal in plan.refusals] == [("wiki",), ("c",), ("b",)]


def test_site_gives_up_only_names_that_it_has_had(host):
    host.worker.names = (WIKI, "old.home.internal", "mail.home.internal")
    host.apply(declare(names=host.worker.names))
    record = site_records.SiteRecord(
        "wiki", str(host.ctx.home), "", "nginx", "/f", "/p", (WIKI,), "app:80", text="x"
    )
    record = replace(record, former_names=("old.home.internal", "gone.home.internal"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(site_records, "read", lambda _: record)
        assert entries._list_dropped(host.ctx, host.files, (WIKI,)) == ("old.home.internal",)


@pytest.fixture
def site(host, monkeypatch, tmp_path):
    """A guarded site that needs no change, on a host whose proxy is not running."""
    machine = FakeHost(monkeypatch, tmp_path)
    monkeypatch.setattr(verdicts, "DIRECTORY", tmp_path / "verdicts")
    machine.file = tmp_path / "photos.conf"
    machine.file.write_text("auth_request /check;\n")
    fields = {"home": str(host.ctx.home), "file": str(machine.file), "tested": ("tcp://p.lan:443",)}
    machine.record(label="photos", text=machine.file.read_text(), **fields)
    step = Step(label="photos", kind=Kind.SITE, action=Action.NONE, file=str(machine.file))
    machine.list_codes = lambda: [one.code for one in health.assess(host.ctx, [step])[0].advice]
    assert machine.list_codes() == []
    return machine


@pytest.mark.parametrize("is_kept", [False, True])
def test_edited_site_needs_attention_and_holds_up_only_itself(host, site, is_kept):
    site_records.save(replace(site_records.read("photos"), is_kept=is_kept))
    site.file.write_text("# auth_request /check;\n")
    kind = Kind.GUARD if is_kept else Kind.SITE
    photos = declare("photos", kind, ("p.lan",), backend="127.0.0.1:3001")
    assert host.apply(photos, declare()) == [State.ATTENTION, State.DONE]
    assert site.file.read_text() == "# auth_request /check;\n"
    (outcome,) = health.assess(host.ctx, host.plan(photos).steps)
    assert "+# auth_request" in outcome.advice[0].lines


def test_unchanged_site_with_a_way_around_needs_attention(site):
    site.listeners[3000] = [ip_address(0)]
    assert site.list_codes() == [ProblemCode.CHECK_AVOIDABLE]


def test_unchanged_site_that_failed_the_nodes_test_needs_attention(host, site):
    failed = Site("p.lan", 443, is_required=True, result="public")
    host.ctx.paths.run.mkdir(exist_ok=True)
    (host.ctx.paths.run / SITES_FILE).write_bytes(msgspec.json.encode([failed]))
    assert site.list_codes() == [ProblemCode.SERVICE_PROBLEM]


def test_application_that_has_just_stopped_needs_attention(site, monkeypatch):
    down = verdicts.Verdict(problem="it does not answer", step="start it", is_tentative=True)
    monkeypatch.setattr(check, "judge_all", lambda _, some, **__: {r.label: down for r in some})
    assert site.list_codes() == [ProblemCode.SERVICE_PROBLEM]
