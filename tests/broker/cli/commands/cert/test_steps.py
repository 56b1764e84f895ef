"""The steps for a file's plain services, with the node's real worker. Sites are in tests/system."""

import pytest
from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.services import certs, destination
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.steps import entries, execution, planning
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.cli.commands.cert.services.steps.records import Action, OptionChange, State
from broker.cli.context import CLIContext
from broker.common.errors import ApprovalPendingError
from broker.common.proxy import site_records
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
