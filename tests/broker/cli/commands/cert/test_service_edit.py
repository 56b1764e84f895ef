"""`cert edit` changes only what it is given, and never lets the node decide what root does."""

import errno
import re
import shlex
import shutil
import tomllib
from contextlib import nullcontext
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.services import (
    container,
    deployment,
    destination,
    edit,
    saved_options,
)
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.service import (
    hook_problems,
    polkit,
    root_helper,
    service_conversion,
)
from broker.common.deploy import container_lookup
from broker.common.deploy.containers import Container, State
from broker.common.deploy.messages import Destination
from broker.common.deploy.sites import SITES_FILE, Site
from broker.common.errors import NotFoundError
from broker.common.host import container_program
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.wire.certificates.guests import ServiceReleased
from tests.support.workers.service_cert_harness import ServiceCertHarness

WIKI, DOCS = "wiki.home.internal", "docs.home.internal"
EDIT = ("--json", "cert", "edit", "wiki")


@pytest.fixture
def worker(paths, settings):
    return ServiceCertHarness(paths, settings)


@pytest.fixture
def wiki(worker, certmesh, home, monkeypatch):
    """A deployed service, whose renewal worker runs whenever a command waits for it."""

    def wait(service, *_):
        worker.renew_due_and_get_error()
        return service.read_status()

    files = ServiceFiles("nas", worker.directory, "wiki")
    monkeypatch.setattr(ServiceFiles, "open", lambda _, __, label="": replace(files, label=label))
    monkeypatch.setattr(ServiceFiles, "wait", wait)
    monkeypatch.setattr(service_grants, "try_grant", lambda *_, **__: False)
    options = f"--to '{home}/my tls' --key p384 --group-readable --no-crl-reload --hook-timeout 90s"
    words = shlex.split(f"cert add wiki --name {WIKI} {options} -- true 'a; $b'")
    assert certmesh(*words).status == Exit.OK
    return files


@pytest.fixture
def plan(wiki, monkeypatch):
    """Act as root on an unprivileged node, and record what root would set up."""
    for module in (edit, saved_options):
        monkeypatch.setattr(
            module, "run_as_root_if_started_as_root", lambda: nullcontext(enter_result=True)
        )
    monkeypatch.setattr(hook_problems, "is_root_node", lambda _: False)
    monkeypatch.setattr(type(wiki), "wait", lambda *_: None)
    monkeypatch.setattr(destination, "plan", Mock(side_effect=lambda _, config, __: (config, [])))
    return destination.plan


def test_added_name_keeps_every_option(wiki, worker, certmesh):
    before, worker.names = wiki.read_config(), (WIKI, DOCS)
    done = certmesh(*EDIT, "--add-name", DOCS)
    assert (done.status, done.body.get("problems", [])) == (Exit.OK, [])
    assert set(wiki.read_leaf().names) == {WIKI, DOCS}
    assert wiki.read_config() == before


@pytest.mark.parametrize(
    ("words", "changed"),
    [
        ("", {}),
        ("--key p256", {"key": "p256"}),
        ("--crl-reload", {"crl_reload": True}),
        ("--unset group-readable", {"group_readable": False}),
        ("-- echo", {"command": ("echo",)}),
        ("--unset command", {"command": (), "crl_reload": None, "hook_timeout_ms": 30_000}),
    ],
)
def test_only_given_options_change(wiki, certmesh, words, changed):
    before = wiki.read_config()
    assert certmesh(*EDIT, *words.split()).status == Exit.OK
    assert wiki.read_config() == replace(before, **changed)


@pytest.mark.parametrize(
    "words",
    ["--probe-wait 5s", "--run-as root", "--pkcs12 --unset pkcs12", "--reset-crl-test 443"],
)
def test_invalid_edit_changes_nothing(wiki, certmesh, words):
    before = wiki.config_file.read_bytes()
    assert certmesh(*EDIT, *words.split()).status == Exit.USAGE
    assert wiki.config_file.read_bytes() == before


def test_unknown_service_is_not_created(wiki, certmesh):
    assert certmesh("--json", "cert", "edit", "git").body["code"] == "not_found"
    assert wiki.list_labels() == ["wiki"]


def test_name_of_a_container_needs_neither_root_nor_the_engine(wiki, plan, certmesh, monkeypatch):
    monkeypatch.setattr(service_grants, "try_grant", grant := Mock(return_value=True))
    before = replace(
        wiki.read_config(), command=(), container="ha", engine="/x/docker", restart=True, helper="h"
    )
    wiki.save(before, wiki.read_request())
    certmesh(*EDIT, "--add-name", DOCS)
    assert (grant.call_args.args[2], plan.called) == ((DOCS,), False)
    assert wiki.read_config() == before


def test_root_starts_from_its_own_record(wiki, plan, certmesh, home, monkeypatch):
    recorded = Destination(str(home / "real"), "root", unit="wiki")
    monkeypatch.setattr(root_helper, "find", lambda _: Mock(read_description=lambda _: recorded))
    monkeypatch.setattr(polkit, "find_polkit_grant_for_command", grant := Mock())
    wiki.save(
        replace(wiki.read_config(), run_as="root", root_command=("false",), unit="other"),
        wiki.read_request(),
    )
    certmesh(*EDIT, "--pkcs12")
    assert plan.call_args.args[1].destination == replace(recorded, pkcs12=True)
    assert not grant.called


def test_root_does_not_adopt_a_destination_from_the_node(plan, certmesh):
    assert (certmesh(*EDIT, "--pkcs12").body["code"], plan.called) == ("conflict", False)


@pytest.mark.parametrize(
    ("words", "required"),
    [("--crl-reload", ("1",)), ("--reset-crl-test 1", ()), (f"--reset-crl-test {WIKI}:1", ())],
)
def test_required_crl_test_stays_until_reset(wiki, certmesh, monkeypatch, words, required):
    monkeypatch.setattr(deployment, "apply", apply := Mock(return_value=0))
    wiki.save(
        replace(wiki.read_config(), probes=("tcp://127.0.0.1:1",), require_crl_test=("1",)),
        wiki.read_request(),
    )
    certmesh(*EDIT, *words.split())
    assert apply.call_args.args[2].require_crl_test == required


@pytest.mark.usefixtures("wiki")
def test_shown_line_changes_nothing(certmesh):
    line = certmesh("--json", "cert", "show", "wiki").body["add_command"]
    assert line in certmesh("cert", "show", "wiki").out
    assert certmesh("--json", *shlex.split(line)[1:]).body["changed"] is False


@pytest.mark.long
@pytest.mark.parametrize("is_shared", [False, True])
def test_protected_site_ends_with_its_last_service(wiki, certmesh, home, is_shared):
    own, other = f"tcp://{WIKI}:1", f"tcp://{DOCS}:1"
    if is_shared:
        certmesh("cert", "add", "web", "--name", WIKI)
        web = replace(wiki, label="web")
        web.save(replace(web.read_config(), probes=("tcp://127.0.0.1:1",)), web.read_request())
    file = home / "certmesh.toml"
    file.write_text(f'[listen]\ncheck = "127.0.0.1:2"\n[check]\nsites = ["{own}", "{other}"]\n')
    assert certmesh("cert", "remove", "wiki", "--yes").status == Exit.OK
    saved = tomllib.loads(file.read_text())
    assert saved["check"]["sites"] == ([own, other] if is_shared else [other])
    assert saved["listen"]["check"]


def test_new_directory_keeps_the_container_and_its_command(plan, certmesh, home, monkeypatch):
    recorded = Destination(
        str(home / "a"), "1000", command=("hup",), container="ha", engine="/x/docker"
    )
    monkeypatch.setattr(root_helper, "find", lambda _: Mock(read_description=lambda _: recorded))
    monkeypatch.setattr(container, "fill_in", fill_in := Mock(side_effect=NotFoundError("gone")))
    certmesh(*EDIT, "--to", str(home / "b"))
    entered = fill_in.call_args.args[1]
    kept = [entered.container, entered.command, entered.user, entered.place]
    assert (kept, plan.called) == (["docker:ha", ("hup",), "1000", str(home / "b")], False)


@pytest.fixture
def lookup(wiki, home, monkeypatch):
    """Make the service a container whose key belongs to root. Return the engine's lookup."""
    recorded = Destination(
        str(home / "a"), "root", command=("hup",), container="ha", engine="/x/docker"
    )
    monkeypatch.setattr(root_helper, "find", lambda _: Mock(read_description=lambda _: recorded))
    monkeypatch.setattr(
        container, "run_as_root_if_started_as_root", lambda: nullcontext(enter_result=True)
    )
    monkeypatch.setattr(container_lookup, "find", Mock())
    monkeypatch.setattr(deployment, "apply", Mock(return_value=0))
    wiki.save(
        replace(wiki.read_config(), container="ha", probes=("tcp://127.0.0.9:1",)),
        wiki.read_request(),
    )
    return container_lookup.find


@pytest.mark.parametrize(
    ("line", "user"),
    [
        ("add wiki --container ha", "root"),
        ("add wiki --container ha --user 7:7", "7:7"),
        ("add other --container ha", "9:9"),
        ("edit wiki --unset user", "9:9"),
    ],
)
def test_key_leaves_root_only_on_request(lookup, certmesh, monkeypatch, line, user):
    lookup.return_value = "/x/docker", Container("1", "ha", State("running"))
    monkeypatch.setattr(container_program, "find", lambda *_: Mock(uid=9, gid=9))
    certmesh("--json", "cert", *line.split(), "--", "hup")
    assert deployment.apply.call_args.args[2].user == user


@pytest.mark.parametrize("line", ["add wiki --container ha", "edit wiki"])
def test_probe_keeps_its_address_while_the_project_is_down(lookup, certmesh, line):
    lookup.return_value = "/x/docker", Container("", "ha", State("exited"))
    certmesh("--json", "cert", *line.split(), "--probe", "1", "--probe", "2", "--", "hup")
    assert deployment.apply.call_args.args[2].probes == ("tcp://127.0.0.9:1", "tcp://127.0.0.1:2")


@pytest.mark.usefixtures("lookup")
def test_corrupt_options_are_rebuilt_from_the_record_of_root(wiki, certmesh, home):
    wiki.config_file.write_text("{")
    line = f"--name {WIKI} --to {home}/a --user root --container docker:ha -- hup"
    assert certmesh(*EDIT).body["hint"].endswith(line)


@pytest.mark.usefixtures("lookup")
def test_unit_takes_over_the_files_of_a_container(certmesh, home):
    certmesh(*EDIT, "--restart", "stack.service")
    expected = Destination(str(home / "a"), "root", unit="stack.service", restart=True)
    assert deployment.apply.call_args.args[2].destination == expected


def test_remedy_for_a_failed_copy_can_be_pasted(wiki, certmesh, home, monkeypatch):
    shutil.rmtree(home / "my tls")
    with monkeypatch.context() as patch:
        patch.setattr(
            "broker.common.deploy.files.write", Mock(side_effect=OSError(errno.EROFS, "no"))
        )
        certmesh(*EDIT)
    remedy = wiki.read_status().report.detail.partition("sudo certmesh ")[2]
    assert certmesh(*shlex.split(remedy.partition(";")[0])).status == Exit.OK
    assert (home / "my tls/key.pem").exists()


def test_remedy_of_a_conversion_replaces_only_the_command(wiki, certmesh, monkeypatch):
    monkeypatch.setattr(deployment, "apply", apply := Mock(return_value=0))
    move, before = (
        Mock(unprivileged_hooks=False, ctx=Mock(format_command=Command)),
        wiki.read_config(),
    )
    hint = service_conversion._find_command_blocker(move, before).hint
    certmesh(*hint.text.partition("sudo ")[2].split())
    after = apply.call_args.args[2]
    assert (after.command, after.unit, after.place) == ((), "UNIT", before.place)


def test_user_and_unit_get_the_usual_directory(plan, certmesh):
    certmesh("cert", "add", "app", "--name", DOCS, "--user", "app", "--reload", "app")
    assert plan.call_args.args[1].place == "/etc/ssl/certmesh/app"


@pytest.mark.parametrize("is_released", [True, False])
def test_protected_site_ends_with_its_name(wiki, worker, certmesh, home, monkeypatch, is_released):
    def release(*_):
        worker.names = (DOCS,) if is_released else worker.names
        return ServiceReleased(changed=is_released)

    worker.names = (WIKI, DOCS)
    certmesh(*EDIT, "--add-name", DOCS)
    monkeypatch.setattr(service_grants, "release", release)
    own, other, file = f"tcp://{WIKI}:1", f"tcp://{DOCS}:1", home / "certmesh.toml"
    file.write_text(f'[listen]\ncheck = "127.0.0.1:2"\n[check]\nsites = ["{own}", "{other}"]\n')
    certmesh(*EDIT, "--remove-name", WIKI)
    assert (WIKI not in wiki.read_leaf().names) == is_released
    sites = tomllib.loads(file.read_text())["check"]["sites"]
    assert sites == ([other] if is_released else [own, other])


def test_printed_remedy_undoes_an_edit(wiki, certmesh):
    certmesh(*EDIT, "--pkcs12")
    notes = certmesh("cert", "edit", "wiki", "--unset", "pkcs12").err
    (remedy,) = re.findall("cert edit .*", notes)
    assert certmesh(*remedy.split()).status == Exit.OK
    assert wiki.read_config().pkcs12


def test_show_leaves_out_ordinary_sites(wiki, certmesh):
    sites = [Site(WIKI, 1), Site(WIKI, 2, is_required=True), Site(WIKI, 3, result="admits_revoked")]
    (wiki.path / SITES_FILE).write_bytes(msgspec.json.encode(sites))
    for options, ports in (((), ["2", "3"]), (("--verbose",), ["1", "2", "3"])):
        assert re.findall(rf"{WIKI}:(\d)", certmesh("cert", "show", "wiki", *options).out) == ports


def test_renewal_of_an_unserved_certificate_prints_one_serial(wiki, certmesh, monkeypatch):
    status = wiki.read_status()
    unserved = replace(status, report=replace(status.report, state="stale", serial=""))
    monkeypatch.setattr(ServiceFiles, "read_status", lambda _: unserved)
    monkeypatch.setattr(ServiceFiles, "wait", lambda *_: status)
    done = certmesh("cert", "renew", "wiki")
    assert (done.status, "->" in done.out) == (Exit.OK, False)
