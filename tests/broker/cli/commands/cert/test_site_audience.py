"""Who may open a site, and what a repeated `--allow` reports. No proxy runs here."""

import shlex
from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.commands.cert.services import certs, deployment
from broker.cli.commands.cert.services.sites import defaults, publishing
from broker.cli.context import CLIContext
from broker.common.deploy import add_command
from broker.common.deploy.service import CommandRequest, SavedService, ServiceDescription
from broker.common.proxy import site_records
from broker.common.proxy.site_records import SiteRecord
from broker.common.runtime.exit_codes import Exit
from broker.wire.hosts.replacement import ReplacementStep
from tests.support.mesh.site_lists import make_device

CARA = "Cara O'Neil, Jr."
ADD = ("cert", "add", "wiki", "--backend", "3000", "--yes")
EDIT = ("cert", "edit", "wiki", "--yes")
BACKEND = "127.0.0.1:3000"


@pytest.fixture
def host(real_mesh, home, tmp_path, monkeypatch):  # noqa: ARG001 (the commands need it)
    """Stops each command where it would change the host, and keeps what it has decided."""
    applied = []
    saved = {}
    place = tmp_path / "place"

    def apply(_ctx, _service, config, change, **_):
        applied.append((config, change))
        return Exit.OK

    def write_site(*, has_list, is_exposed=False, has_service=True):
        record = SiteRecord(
            *("wiki", str(home / "atlas"), "", "nginx", __file__, str(place), ("wiki.local",)),
            backend=BACKEND,
            text="x",
            check="127.0.0.1:7646" if has_list else "",
            is_exposed=is_exposed,
        )
        (tmp_path / "wiki.json").write_bytes(msgspec.json.encode(record))
        place.mkdir()
        (place / "key.pem").touch()
        if has_service:
            add_service(backend=BACKEND, has_list=has_list, is_exposed=is_exposed)

    def add_service(**fields):
        saved["wiki"] = ServiceDescription("wiki", place=str(place), unit="nginx", **fields)

    monkeypatch.setattr(site_records, "DIRECTORY", tmp_path)
    monkeypatch.setattr(defaults, "run_as_root_if_started_as_root", lambda: nullcontext(True))
    monkeypatch.setattr(defaults, "fill_in", lambda _ctx, entered, preset: (entered, preset))
    monkeypatch.setattr(certs.ServiceFiles, "read_config", lambda self: saved.get(self.label))
    monkeypatch.setattr(
        "broker.cli.commands.cert.services.saved_options.read_trusted", lambda *a: a[2]
    )
    monkeypatch.setattr(publishing, "apply", apply)
    monkeypatch.setattr(deployment, "apply", apply)
    return SimpleNamespace(
        applied=applied, write_site=write_site, add_service=add_service, place=str(place)
    )


@pytest.mark.parametrize("command", [ADD, (*EDIT, "--backend", "3000"), (*ADD, "--dry-run")])
def test_script_must_choose_the_audience_of_a_new_site(host, certmesh, command):
    host.add_service()
    done = certmesh(*command)
    assert (done.status, host.applied) == (Exit.USAGE, [])
    assert all(f"--allow {choice}" in done.err for choice in ("NAME", "none", "everyone"))


@pytest.mark.parametrize("command", [ADD, (*EDIT, "--backend", "3000")])
@pytest.mark.parametrize("is_typed", [True, False])
@pytest.mark.parametrize(
    ("answer", "allowed"), [("anna, ben", ("anna", "ben")), ("none", ("none",)), ("everyone", ())]
)
def test_choice_reaches_the_site(host, certmesh, monkeypatch, command, is_typed, answer, allowed):
    host.add_service()
    monkeypatch.setattr(CLIContext, "is_interactive", is_typed)
    words = () if is_typed else ("--allow", answer)
    assert certmesh(*command, *words, typed=f"\n{answer}\n").status == Exit.OK
    ((config, change),) = host.applied
    assert (change.allowed, config.has_list) == (allowed, bool(allowed))


@pytest.mark.parametrize("command", [ADD, (*EDIT, "--backend", "3001")])
@pytest.mark.parametrize("has_list", [True, False])
def test_existing_site_needs_no_audience(host, certmesh, command, has_list):
    host.write_site(has_list=has_list)
    assert certmesh(*command).status == Exit.OK
    ((_, change),) = host.applied
    assert (change.allowed, change.ends_list) == ((), False)


@pytest.mark.parametrize("command", [ADD, EDIT])
def test_everyone_does_not_open_a_site_with_a_list(host, certmesh, command):
    host.write_site(has_list=True)
    done = certmesh(*command, "--allow", "everyone")
    assert (done.status, host.applied) == (Exit.CONFLICT, [])
    assert "cert edit wiki --unset allow" in done.err


@pytest.mark.parametrize("words", [("everyone,anna",), ("none", "--allow", "everyone")])
def test_everyone_is_refused_beside_other_names(host, certmesh, words):
    assert (certmesh(*ADD, "--allow", *words).status, host.applied) == (Exit.USAGE, [])


@pytest.mark.usefixtures("host")
def test_everyone_needs_a_site(certmesh):
    assert certmesh("cert", "add", "wiki", "--allow", "everyone").status == Exit.USAGE


def test_person_called_everyone_opens_no_site(host, certmesh, real_mesh):
    make_device(real_mesh["atlas"], "phone", "everyone")
    assert (certmesh(*ADD, "--allow", "everyone").status, host.applied) == (Exit.CONFLICT, [])


def test_known_person_is_not_split_at_a_comma(host, certmesh, real_mesh):
    make_device(real_mesh["atlas"], "phone", CARA)
    assert certmesh(*ADD, "--allow", CARA, "--allow", "anna,ben").status == Exit.OK
    assert host.applied[0][1].allowed == (CARA, "anna", "ben")


@pytest.mark.parametrize(
    ("words", "is_exposed"),
    [
        (("--backend", "3001"), True),
        (("--unset", "backend-exposed"), False),
        (("--unset", "allow"), False),
    ],
)
def test_edit_keeps_the_exposure_as_long_as_the_list(host, certmesh, words, is_exposed):
    host.write_site(has_list=True, is_exposed=True)
    assert certmesh(*EDIT, *words).status == Exit.OK
    assert host.applied[0][0].is_exposed == is_exposed


@pytest.mark.parametrize("has_site", [True, False])
def test_exposure_can_be_the_only_change(host, certmesh, has_site):
    host.add_service()
    if has_site:
        host.write_site(has_list=True)
    assert certmesh(*EDIT, "--backend-exposed").status == Exit.OK
    ((config, change),) = host.applied
    assert (config.is_exposed, change.keeps_setup) == (True, not has_site)


def test_exposure_needs_a_list(host, certmesh):
    assert certmesh(*ADD, "--backend-exposed", "--allow", "everyone").status == Exit.USAGE
    assert certmesh(*ADD, "--backend-exposed", "--allow", "none").status == Exit.OK
    assert host.applied[0][0].is_exposed


@pytest.mark.parametrize(("has_list", "is_exposed"), [(False, False), (True, False), (True, True)])
def test_printed_line_sets_up_the_same_site(host, certmesh, has_list, is_exposed):
    config = ServiceDescription("wiki", backend=BACKEND, has_list=has_list, is_exposed=is_exposed)
    assert certmesh(*add_command.list_words(config.entered)).status == Exit.OK
    assert host.applied[0][0] == config


@pytest.mark.parametrize(("stored", "has_list"), [("", False), (" --allow none", True)])
def test_line_of_the_last_release_states_its_audience(host, certmesh, stored, has_list):
    line = f"certmesh cert add wiki --backend {BACKEND}{stored}"
    step = msgspec.convert({"place": "host", "command": line}, ReplacementStep)
    raw = SavedService(ServiceDescription("wiki", unfinished=line), CommandRequest()).encode()
    for printed in (step.command, SavedService.decode(raw).config.unfinished):
        assert certmesh(*shlex.split(printed)[1:]).status == Exit.OK
        assert host.applied.pop()[0].has_list == has_list


@pytest.mark.parametrize("has_service", [True, False])
def test_step_for_only_the_files_succeeds_on_the_same_machine(host, certmesh, has_service):
    host.write_site(has_list=True, has_service=has_service)
    assert certmesh("cert", "add", "wiki", "--to", host.place).status == Exit.OK
    ((config, change),) = host.applied
    assert (config.has_list, change.keeps_setup) == (has_service, has_service)
    assert site_records.has_list("wiki")


@pytest.mark.parametrize(
    "words", [("--to", "/elsewhere"), ("--reload", "nginx"), ("--pkcs12",), ("--name", "a.local")]
)
def test_site_loses_no_option_to_a_command_without_backend(host, certmesh, words):
    host.write_site(has_list=True)
    done = certmesh("cert", "add", "wiki", "--to", host.place, *words)
    assert (done.status, host.applied) == (Exit.CONFLICT, [])


def test_site_that_was_never_written_is_forgotten(host, certmesh, tmp_path):
    host.write_site(has_list=True, has_service=False)
    waiting = replace(site_records.read("wiki"), text="")
    (tmp_path / "wiki.json").write_bytes(msgspec.json.encode(waiting))
    (tmp_path / "other").touch()
    assert certmesh("cert", "add", "wiki").status == Exit.OK
    assert site_records.read("wiki") is None
