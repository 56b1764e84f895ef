"""`cert apply` with the real file, records and lists. The steps only keep a table of sites."""

from contextlib import nullcontext
from types import SimpleNamespace

import click
import pytest

from broker.cli.commands.cert.services.declared import command, dns_advice, lists
from broker.cli.commands.cert.services.step_context import Advice
from broker.cli.commands.cert.services.steps import execution, health, planning
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.cli.commands.cert.services.steps.records import (
    Action,
    OptionChange,
    Outcome,
    Plan,
    Refusal,
    State,
    Step,
)
from broker.cli.commands.host.replacement import suggest_file
from broker.cli.context import CLIContext
from broker.cli.node import service_dns
from broker.common.deploy.service import ServiceStatus
from broker.common.errors import ConflictError, UnavailableError
from broker.common.host import resolver
from broker.common.proxy import obstacles, site_records
from broker.common.runtime.exit_codes import Exit
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.hosts.replacement import ReplacementStep
from broker.wire.stored_wording import read_commands
from tests.support.mesh import site_lists
from tests.support.services.fake_proxies import FakeHost

pytestmark = pytest.mark.long

WIKI = '[sites.wiki]\nbackend = 3000\nallow = ["everyone"]\n'
NOTES = WIKI.replace("wiki", "notes")
PHOTOS = '[sites.photos]\nbackend = 2283\nallow = ["anna", "ben"]\n'
DOMAIN = '[defaults]\ndomain = "apps.home.arpa"\n'


class Steps:
    """Root's records are the sites. `results` has the outcomes that are not `DONE`."""

    def __init__(self, mesh, host):
        self.mesh = mesh
        self.host = host
        self.results = {}
        self.refusals = self.remarks = ()
        self.entries = {}
        self.is_edited = False

    def plan(self, ctx, entries, removed=(), **_):
        self.home = str(ctx.home)
        self.entries = {entry.label: entry for entry in entries}
        gone = (self.build(label, Action.REMOVE) for label in removed)
        return Plan((*map(self.compare, entries), *gone), self.refusals)

    def build(self, label, action, **fields):
        return Step(
            label=label, kind=Kind.SITE, action=action, reload="reload nginx", start=None, **fields
        )

    def compare(self, entry):
        old = site_records.read(entry.label)
        backend = entry.options["backend"]
        has_list = lists.get_audience(entry) is not None
        had_list = bool(old and old.check)
        if self.is_edited:
            return self.build(entry.label, Action.NONE, has_list=had_list, is_edited=True)
        is_moved = old and old.backend != backend
        action = Action.CHANGE if is_moved or has_list != had_list else Action.NONE
        return self.build(
            entry.label,
            action if old else Action.ADD,
            exists=bool(old),
            names=entry.names,
            gained=() if old else entry.names,
            urls=tuple(f"https://{name}" for name in entry.names),
            backend=backend,
            options=(OptionChange("backend", old.backend, backend),) if is_moved else (),
            remarks=self.remarks,
            has_list=has_list,
            starts_list=has_list and not had_list,
            is_opening=had_list and not has_list,
        )

    def carry_out(self, ctx, steps):
        changes = [step for step in steps if step.action is not Action.NONE]
        outcomes = [self.results.get(step.label) or self.perform(step) for step in changes]
        return [*outcomes, *health.assess(ctx, steps)]

    def perform(self, step):
        if step.action is Action.REMOVE:
            site_records.delete(step.label)
        elif step.action is not Action.NONE:
            check = "c:1" if step.has_list else ""
            self.host.record(label=step.label, home=self.home, backend=step.backend, check=check)
        if step.starts_list:
            names = lists.get_audience(self.entries[step.label])
            site_lists.add_site(self.mesh, "atlas", step.label, *names)
        return Outcome(label=step.label, state=State.DONE)


@pytest.fixture
def steps(real_mesh, monkeypatch, tmp_path):
    for person in ("anna", "ben", "cleo"):
        site_lists.make_device(real_mesh["atlas"], f"{person}-phone", person)
    real_mesh["atlas"].broker.paths.settings.touch()
    fake = Steps(real_mesh, FakeHost(monkeypatch, tmp_path))
    monkeypatch.setattr(planning, "plan", fake.plan)
    monkeypatch.setattr(execution, "carry_out", fake.carry_out)
    monkeypatch.setattr(command, "run_as_root_if_started_as_root", lambda: nullcontext(True))
    return fake


@pytest.fixture
def apply(steps, certmesh, tmp_path):  # noqa: ARG001 (it needs the fixture)
    def apply(text, options="--yes", status=Exit.OK, name="sites.toml"):
        (tmp_path / name).write_text(text)
        done = certmesh("cert", "apply", str(tmp_path / name), *options.split())
        assert done.status == status, done.out + done.err
        return done

    return apply


@pytest.fixture
def terminal(monkeypatch):
    state = SimpleNamespace(questions=[], answers=[])

    def confirm(question, **_):
        state.questions.append(question)
        return state.answers.pop(0)

    monkeypatch.setattr(CLIContext, "is_interactive", True)
    monkeypatch.setattr(click, "confirm", confirm)
    return state


def list_labels():
    return [record.label for record in site_records.list_all()]


def list_admitted(mesh):
    return sorted(site_lists.list_sites(mesh["atlas"])["photos@atlas"])


def get_states(done):
    return {one["service"]: one["state"] for one in done.body["services"]}


def test_plan_is_shown_and_one_question_decides(apply, terminal):
    apply(DOMAIN + WIKI)
    text = DOMAIN + PHOTOS + WIKI.replace("3000", "3001")
    terminal.answers = [False, True]
    apply(text, "", Exit.FAILED)
    assert list_labels() == ["wiki"]
    assert apply(text, "").out.splitlines() == [
        "+ photos  https://photos.apps.home.arpa from localhost:2283, for anna and ben",
        "~ wiki    backend: localhost:3000 -> localhost:3001",
        "sites.toml: 1 added, 1 changed",
    ]
    assert apply(text, "").out == "sites.toml: no changes to 2 services\n"
    assert terminal.questions == ["Apply these 2 changes and reload nginx?"] * 2


def test_dry_run_reports_drift_and_changes_nothing(apply):
    planned = apply(WIKI, "--dry-run --json", Exit.ATTENTION)
    assert planned.body["changed"]
    assert get_states(planned) == {"wiki": "planned"}
    apply(WIKI, "", Exit.USAGE)
    assert not site_records.DIRECTORY.exists()
    done = apply(WIKI, "--yes --json").body
    assert (done["changed"], done["drift"]) == (True, False)
    for options in ("--dry-run --json", "--json"):
        assert not apply(WIKI, options).body["changed"]


def test_dry_run_reports_trouble_that_no_change_would_fix(apply, steps):
    apply(WIKI)
    steps.remarks = (Advice("still open", "check.avoidable"),)
    planned = apply(WIKI, "--dry-run --json", Exit.ATTENTION)
    assert get_states(planned) == {"wiki": "attention"}
    assert not planned.body["changed"]


@pytest.mark.parametrize("options", ["--dry-run --json", "--json"])
def test_dry_run_and_real_run_report_what_the_node_has_found(apply, monkeypatch, options):
    apply(WIKI)
    status = ServiceStatus(DeploymentReport("wiki", "failed", detail="it is revoked"))
    monkeypatch.setattr(health, "read_status", lambda *_: status)
    (service,) = apply(WIKI, options, Exit.ATTENTION).body["services"]
    assert (service["state"], service["detail"]) == ("attention", "it is revoked")


@pytest.mark.parametrize("options", ["--dry-run --json", "--json"])
def test_edited_site_is_drift(apply, steps, options):
    apply(WIKI)
    steps.is_edited = True
    document = apply(WIKI, options, Exit.ATTENTION).body
    assert (document["drift"], document["changed"]) == (True, False)


@pytest.mark.parametrize("options", ["--dry-run", "--yes"])
def test_dry_run_and_real_run_name_the_key(apply, monkeypatch, options):
    apply(WIKI)
    detail = "it refuses the name; run sudo certmesh cert edit wiki --host-header localhost"
    status = ServiceStatus(DeploymentReport("wiki", "failed", detail=detail))
    monkeypatch.setattr(health, "read_status", lambda *_: status)
    text = apply(WIKI, options, Exit.ATTENTION).err
    assert 'set `host-header = "localhost"` in [sites.wiki]' in text


@pytest.mark.parametrize("options", ["--dry-run", "--yes", "--yes --sync-lists"])
def test_edited_site_without_a_list_is_called_open(apply, steps, options):
    apply(WIKI.replace("wiki", "photos"))
    steps.is_edited = True
    done = apply(PHOTOS, options, Exit.ATTENTION)
    assert "still open to everyone" in done.err
    assert "person allow" not in done.err
    assert "photos@atlas" not in site_lists.list_sites(steps.mesh["atlas"])


def test_refusal_that_pruning_ends_advises_prune(apply, steps, monkeypatch):
    def plan(ctx, entries, removed=(), **_):
        way = ConflictError("nginx also passes wiki.local", hint="add --backend-exposed")
        found = () if "wiki" in removed else (Refusal(("notes",), way),)
        return Plan(steps.plan(ctx, entries, removed).steps, (*found, *steps.refusals))

    apply(WIKI)
    monkeypatch.setattr(planning, "plan", plan)
    steps.refusals = (Refusal(("docs",), ConflictError("taken", hint="rename it")),)
    text = apply(NOTES + WIKI.replace("wiki", "docs"), status=Exit.REFUSED).err
    (notes,) = (line for line in text.splitlines() if "also passes" in line)
    assert notes.endswith("sites.toml --prune")
    assert "backend-exposed" not in text
    assert "docs: taken; rename it" in text
    assert list_labels() == ["wiki"]


def test_change_of_domain_is_said_once(apply, steps, monkeypatch):
    def compare(entry):
        lost = (f"{entry.label}.old.home.arpa",)
        return steps.build(entry.label, Action.CHANGE, gained=entry.names, lost=lost)

    monkeypatch.setattr(steps, "compare", compare)
    text = DOMAIN + WIKI + NOTES + WIKI.replace("wiki", "docs")
    text += WIKI.replace("wiki", "shop") + 'name = "store.home.arpa"\n'
    assert apply(text, "--dry-run", Exit.ATTENTION).out.splitlines()[:-1] == [
        "~ shop  gains the name store.home.arpa",
        "~ wiki, notes, docs  gains the name SITE.apps.home.arpa",
        (
            "~ wiki, notes, docs, shop  gives up the name SITE.old.home.arpa, and replaces its "
            "certificate"
        ),
    ]


def test_waiting_names_get_one_command_unless_they_need_consent(apply, steps):
    for label, request in {"wiki": "a1", "notes": "b2", "docs": "c3d4 --share"}.items():
        hint = read_commands(f"on the CA: certmesh approval approve {request}; then repeat this")
        error = ConflictError(f"{label} needs approval", hint=hint)
        steps.results[label] = Outcome(label=label, state=State.WAITING, error=error)
    text = apply(WIKI + NOTES + WIKI.replace("wiki", "docs"), status=Exit.CONFLICT).err
    assert text.count("approval approve") == 2
    assert all(part in text for part in ("wiki, notes: ", "approve --from atlas", "c3d4 --share"))
    assert "approve a1" in apply(WIKI, status=Exit.CONFLICT).err


def test_only_root_applies(apply, monkeypatch):
    monkeypatch.setattr(command, "run_as_root_if_started_as_root", lambda: nullcontext(False))
    assert apply(WIKI, "--yes --json", Exit.REFUSED).body["code"] == "forbidden"


def test_unknown_person_and_unknown_key_are_shown_together(apply):
    text = PHOTOS.replace("anna", "ana") + WIKI + "netwrok = 1\n"
    detail = apply(text, "--yes --json", Exit.REFUSED).body["detail"]
    assert all(part in detail for part in ("sites.toml:3", "anna", "sites.toml:7", "network"))
    assert not list_labels()


def test_one_refusal_stops_all(apply, steps):
    steps.refusals = (Refusal(("notes",), ConflictError("taken"), "include x;"),)
    refused = apply(WIKI + NOTES, status=Exit.REFUSED)
    assert "sites.toml:4: notes: taken" in refused.err
    assert "include x;" in refused.err
    assert not list_labels()


def test_prune_removes_only_what_this_file_created(apply, steps):
    apply(WIKI)
    steps.host.record(label="manual", home=steps.home, backend="localhost:3000", check="")
    apply(WIKI.replace("wiki", "other"), name="other.toml")
    apply(WIKI + NOTES + WIKI.replace("wiki", "manual"))
    assert apply(WIKI, "--dry-run --json").body["prunable"] == ["notes"]
    apply(WIKI)
    assert list_labels() == ["manual", "notes", "other", "wiki"]
    assert apply(WIKI, "--yes --prune").out.startswith("- notes ")
    assert list_labels() == ["manual", "other", "wiki"]

    steps.host.record(label="notes", home=steps.home)
    assert not apply(WIKI, "--prune --json").body["changed"]


def test_prune_refuses_a_file_without_services(apply):
    apply(WIKI)
    apply(DOMAIN, "--yes --prune", Exit.REFUSED)
    assert list_labels() == ["wiki"]


def test_service_in_two_files_stays_until_both_drop_it(apply):
    other = WIKI.replace("wiki", "other")
    apply(WIKI + NOTES)
    apply(other + NOTES, name="other.toml")
    apply(WIKI, "--yes --prune")
    assert "notes" in list_labels()
    apply(other, "--yes --prune", name="other.toml")
    assert list_labels() == ["other", "wiki"]


def test_deleted_copy_of_a_file_holds_no_service(apply, tmp_path):
    apply(WIKI + NOTES)
    apply(WIKI + NOTES, name="o.toml")
    kept = apply(WIKI, "--yes --prune")
    (tmp_path / "o.toml").unlink()
    apply(WIKI, "--yes --prune")
    assert list_labels() == ["wiki"]
    assert all(part in kept.err for part in ("notes stays", "o.toml", "cert remove notes"))


def test_prune_names_a_dropped_service_that_no_file_created(apply, steps):
    apply(WIKI)
    for label in ("notes", "unlisted"):
        steps.host.record(label=label, home=steps.home, backend="localhost:3000", check="")
    apply(WIKI + NOTES)
    assert not apply(WIKI).err
    (note,) = apply(WIKI, "--yes --prune").err.splitlines()
    assert note.endswith("cert remove notes")
    assert apply(WIKI, "--prune --json").body["kept"] == ["notes"]
    assert list_labels() == ["notes", "unlisted", "wiki"]


def test_restored_table_says_why_its_list_stays_empty(apply, real_mesh):
    apply(WIKI + PHOTOS)
    apply(WIKI, "--yes --prune")
    site_lists.empty_list(real_mesh, "atlas", "photos")
    planned = apply(WIKI + PHOTOS, "--dry-run", Exit.ATTENTION)
    assert "for nobody, because its earlier list is empty" in planned.out
    assert "person allow anna photos@atlas" in planned.err


def test_change_that_many_share_is_said_once(apply):
    text = WIKI + NOTES + WIKI.replace("wiki", "docs")
    apply(text + PHOTOS)
    done = apply(text.replace("3000", "3001") + PHOTOS.replace("2283", "2284"))
    assert done.out.splitlines()[:-1] == [
        "~ photos  backend: localhost:2283 -> localhost:2284",
        "~ wiki, notes, docs  backend: localhost:3000 -> localhost:3001",
    ]


def test_refusal_says_its_closing_words_once_and_names_keys(apply, steps):
    taken = obstacles.build_error([obstacles.describe_taken_name("nginx", "a.local", "a.local")])
    open_port = ConflictError(
        "it is open; nothing was changed",
        hint="close it, and repeat this command; if it has to stay, add --backend-exposed",
    )
    steps.refusals = (Refusal(("wiki",), taken), Refusal(("notes",), open_port))
    text = apply(WIKI + NOTES, status=Exit.REFUSED).err
    assert (text.count("nothing was changed"), text.count("repeat this command")) == (1, 1)
    assert "another name with `name`" in text
    assert "close it; if it has to stay, add `backend-exposed = true`" in text


@pytest.mark.parametrize(
    ("advice", "expected"),
    [
        (
            "if it has moved, run sudo certmesh cert edit wiki --backend HOST:PORT",
            'if it has moved, set `backend = "HOST:PORT"` in [sites.wiki]',
        ),
        (
            "or give --backend-exposed to cert edit wiki",
            "or set `backend-exposed = true` in [sites.wiki]",
        ),
        ("close it, and use --backend 81; or not", "close it, and use `backend = 81`; or not"),
        ("run sudo certmesh cert edit other --backend 81", "cert edit other --backend 81"),
        ("run sudo certmesh cert edit wiki --unset allow", "cert edit wiki --unset allow"),
        ("start it with docker run --network host", "docker run --network host"),
    ],
)
def test_advice_names_the_key_of_a_service_in_the_file(apply, steps, advice, expected):
    warning = Advice(read_commands(advice), "service.problem")
    steps.results = {"wiki": Outcome(label="wiki", state=State.ATTENTION, advice=(warning,))}
    assert expected in apply(WIKI, status=Exit.ATTENTION).err


def test_renamed_file_keeps_its_services(apply, tmp_path):
    apply(WIKI + NOTES, name="old.toml")
    (tmp_path / "old.toml").unlink()
    apply(WIKI + NOTES)
    apply(WIKI, "--yes --prune")
    assert list_labels() == ["wiki"]


def test_service_is_recorded_before_it_is_created(apply, steps, monkeypatch):
    def carry_out(ctx, planned):
        assert (site_records.DIRECTORY / "declared" / "wiki.json").exists()
        return steps.carry_out(ctx, planned)

    monkeypatch.setattr(execution, "carry_out", carry_out)
    apply(WIKI)


def test_yes_does_not_open_a_guarded_site(apply):
    apply(PHOTOS)
    done = apply(WIKI.replace("wiki", "photos") + WIKI, "--yes --json", Exit.CONFLICT)
    assert get_states(done) == {"photos": "held", "wiki": "done"}
    assert site_records.has_list("photos")


def test_opening_has_its_own_question(apply, terminal):
    apply(PHOTOS)
    terminal.answers = [False, True]
    apply(WIKI.replace("wiki", "photos"), status=Exit.CONFLICT)
    assert site_records.has_list("photos")
    apply(WIKI.replace("wiki", "photos"))
    assert not site_records.has_list("photos")


def test_lists_change_only_with_sync_and_never_readmit(apply, real_mesh):
    apply(PHOTOS)
    text = PHOTOS.replace("ben", "cleo")
    (drift,) = apply(text, "--yes --json", Exit.ATTENTION).body["lists"]
    assert (drift["surplus"], drift["addable"]) == (["ben"], ["cleo"])
    assert "certmesh person disallow ben photos@atlas" in drift["commands"]
    planned = apply(text, "--sync-lists --dry-run", Exit.ATTENTION)
    assert "takes ben off its list; puts cleo on its list" in planned.out
    apply(text, "--sync-lists", Exit.USAGE)
    assert list_admitted(real_mesh) == ["anna", "ben"]
    assert apply(text, "--sync-lists --yes --json").body["changed"]
    assert list_admitted(real_mesh) == ["anna", "cleo"]

    (drift,) = apply(PHOTOS, "--sync-lists --yes --json", Exit.ATTENTION).body["lists"]
    assert drift["withdrawn"] == ["ben"]
    assert list_admitted(real_mesh) == ["anna"]


def test_unreadable_lists_are_neither_started_nor_called_equal(apply, monkeypatch):
    apply(PHOTOS)
    unread = lists.Comparison(differences={}, failure=UnavailableError("no primary"))
    monkeypatch.setattr(lists, "compare", lambda *_: unread)
    assert apply(PHOTOS, "--json", Exit.ATTENTION).body["lists"] is None
    apply(PHOTOS + PHOTOS.replace("photos", "films"), status=Exit.UNREACHABLE)
    assert list_labels() == ["photos"]


@pytest.mark.parametrize(
    ("state", "status"),
    [
        (State.FAILED, Exit.FAILED),
        (State.WAITING, Exit.CONFLICT),
        (State.ATTENTION, Exit.ATTENTION),
    ],
)
def test_same_trouble_is_printed_once(apply, steps, state, status):
    labels = [f"app{number}" for number in range(50)]
    trouble = {"error": ConflictError("the cause")}
    if state is State.ATTENTION:
        trouble = {"advice": (Advice("the cause", "service.problem"),)}
    steps.results = {label: Outcome(label=label, state=state, **trouble) for label in labels}
    done = apply("".join(WIKI.replace("wiki", label) for label in labels), status=status)
    assert done.err.count("the cause") == 1
    assert not site_records.DIRECTORY.exists()  # nothing was created, so nothing is on record


@pytest.mark.parametrize(
    ("domain", "advice"),
    [("apps.home.arpa", "*.apps.home.arpa. A 192.168.1.5"), ("home.arpa", "cert dns")],
)
def test_names_in_one_domain_get_one_dns_note(apply, monkeypatch, domain, advice):
    names = [f"{label}.{domain}" for label in ("wiki", "notes")]
    servers = [service_dns.ServiceAddresses([name], (), ["192.168.1.5"]) for name in names]
    monkeypatch.setattr(dns_advice.service_dns, "read_servers", lambda *_: servers)
    monkeypatch.setattr(resolver, "resolve_all", lambda names: dict.fromkeys(names, frozenset()))
    text = f'[defaults]\ndomain = "{domain}"\n{WIKI}{NOTES}'
    (note,) = apply(text).err.splitlines()
    assert note.endswith(advice)
    assert not apply(text).err


def test_replacement_steps_mention_the_file_for_several_sites():
    site = ReplacementStep("host", "certmesh cert add wiki --backend 3000 --allow none")
    assert not list(suggest_file([site, ReplacementStep("host", "certmesh ssh enable")]))
    assert "cert apply" in next(suggest_file([site, site]))
