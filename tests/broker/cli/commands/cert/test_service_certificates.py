"""The commands `certmesh cert add`, `cert list` and `cert remove`."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner, Result

from broker.cli.api import client
from broker.cli.commands.cert.services import certs
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.root_command import root
from broker.common.deploy import files
from broker.common.deploy.service import (
    STATUS_FILE,
    SavedService,
    ServiceDescription,
    ServiceStatus,
    read_config,
)
from broker.common.errors import NotPrimaryError
from broker.common.host.service_files import SERVICES_DIR
from broker.common.host.systemd import ROOT_VARIABLE
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.base import Ack
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.console_api import CertificateView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole, running_fake_console
from tests.support.small_mesh import build_console_responses
from tests.support.workers.tls_server_test_ca import TLSServerTestCA

HOST = "atlas"
GRANT = "/v1/guests/wiki"

pytestmark = pytest.mark.usefixtures("patient_api_client")


@pytest.fixture
def console(paths: Paths) -> Iterator[FakeConsole]:
    """The fake console of a member node."""
    with running_fake_console(paths.api_socket) as console:
        yield console


@pytest.fixture
def service_certificates_dir(paths: Paths, console: FakeConsole) -> Path:
    """The directory in which this host stores its service certificates."""
    view = build_console_responses()["/v1/certificate"]
    console.answer("GET", "/v1/certificate", view)
    assert isinstance(view, CertificateView)
    assert view.host == HOST
    return paths.certificates / SERVICES_DIR


def run_cli_command(home: Path, *words: str) -> Result:
    """Run a CLI command in-process."""
    return CliRunner().invoke(root, ["--home", str(home), "--yes", "--timeout", "100ms", *words])


def test_cert_add_on_member_has_the_node_request_the_names(
    home: Path, console: FakeConsole, service_certificates_dir: Path
) -> None:
    console.set_error_reply("GET", GRANT, NotPrimaryError("this is a member"))
    done = run_cli_command(
        home,
        "cert",
        "add",
        "wiki",
        "--name",
        "wiki.home.arpa",
        "--probe=443",
        "--probe=wiki:8443",
        "--",
        "reload",
        "-x",
    )
    assert done.exit_code == Exit.CONFLICT
    config, request = SavedService.decode((service_certificates_dir / "wiki.json").read_bytes())
    assert (config.label, config.command) == ("wiki", ("reload", "-x"))
    assert request.names == ("wiki.home.arpa",)
    assert config.probes == ("tcp://127.0.0.1:443", "tcp://wiki:8443")


@pytest.mark.parametrize("has_route", [True, False])
@pytest.mark.usefixtures("service_certificates_dir")
def test_cert_add_wakes_the_node_and_waits_even_if_that_fails(
    home: Path, console: FakeConsole, *, has_route: bool
) -> None:
    wake = ("POST", "/v1/deployments/wake")
    if has_route:
        console.answer(*wake, Ack())
    done = run_cli_command(home, "cert", "add", "wiki")
    assert [(one.method, one.path) for one in console.asked].count(wake) == 1
    assert done.exit_code == Exit.CONFLICT


@pytest.mark.usefixtures("service_certificates_dir")
def test_long_timeout_does_not_apply_to_waking_the_node(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = Mock(wraps=client.connect_unix_socket)
    monkeypatch.setattr(client, "connect_unix_socket", connect)
    monkeypatch.setattr(certs, "poll_until_result_or_timeout", lambda *_: None)
    run_cli_command(home, "cert", "add", "wiki", "--timeout", "60s")
    timeouts_s = [call.args[1] for call in connect.call_args_list]
    assert (timeouts_s[0], min(timeouts_s)) == (60, 1)


@pytest.mark.long
def test_cert_add_creates_the_directory_and_cert_remove_deletes_it(
    home: Path, service_certificates_dir: Path
) -> None:
    place = home / "ssl" / "wiki"
    run_cli_command(home, "cert", "add", "wiki", "--to", str(place))
    config = read_config(service_certificates_dir, "wiki")
    files.write(config.destination, {"key.pem": b"secret"})
    assert (place.stat().st_mode & 0o777, place.parent.stat().st_mode & 0o777) == (0o700, 0o755)
    run_cli_command(home, "cert", "add", "wiki", "--to", str(place), "--key", "p384")
    assert run_cli_command(home, "cert", "remove", "wiki").exit_code == Exit.OK
    assert not place.parent.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="changing an owner requires root")
@pytest.mark.usefixtures("service_certificates_dir")
@pytest.mark.parametrize("is_created", [True, False])
def test_repeated_cert_add_changes_the_owner_only_of_a_directory_that_it_created(
    home: Path, *, is_created: bool
) -> None:
    place = home / "tls"
    if not is_created:
        place.mkdir(0o700)
    add = ("cert", "add", "wiki", "--to", str(place))
    run_cli_command(home, *add, "--user", "1001:1001")
    run_cli_command(home, *add, "--user", "1002:1003", "--group-readable")
    status = place.stat()
    expected = (1002, 1003, 0o750) if is_created else (0, 0, 0o700)
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == expected


@pytest.mark.long
def test_cert_remove_deletes_the_keystore_of_an_earlier_cert_add(
    home: Path, service_certificates_dir: Path
) -> None:
    place = home / "tls"
    run_cli_command(home, "cert", "add", "wiki", "--to", str(place), "--pkcs12")
    config = read_config(service_certificates_dir, "wiki")
    files.write(config.destination, {files.KEYSTORE: b"secret"})
    run_cli_command(home, "cert", "add", "wiki", "--to", str(place))
    assert run_cli_command(home, "cert", "remove", "wiki").exit_code == Exit.OK
    assert not place.exists()


@pytest.mark.parametrize(("exists", "options"), [(True, ()), (False, ("--keep-files",))])
def test_cert_remove_keeps_copies_on_request_and_in_the_operators_directory(
    home: Path, service_certificates_dir: Path, *, exists: bool, options: tuple[str, ...]
) -> None:
    if exists:
        (home / "tls").mkdir()
    run_cli_command(home, "cert", "add", "wiki", "--to", str(home / "tls"))
    files.write(read_config(service_certificates_dir, "wiki").destination, {"key.pem": b"k"})
    assert run_cli_command(home, "cert", "remove", "wiki", *options).exit_code == Exit.OK
    assert (home / "tls" / "key.pem").exists()
    assert list(service_certificates_dir.iterdir()) == []


def test_cert_add_refuses_to_reload_a_unit_without_systemd(
    home: Path, service_certificates_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, str(home))
    done = run_cli_command(home, "cert", "add", "wiki", "--reload", "wiki")
    assert (done.exit_code, service_certificates_dir.exists()) == (Exit.CONFLICT, False)


def test_cert_renew_rejects_an_unknown_service(
    certmesh: Certmesh, service_certificates_dir: Path
) -> None:
    for label in ("wiki", "../wiki"):
        assert certmesh("--json", "cert", "renew", label).body["code"] == "not_found"
    assert not service_certificates_dir.exists()


def test_cert_list_shows_errors_and_cert_remove_deletes_key(
    home: Path, certmesh: Certmesh, service_certificates_dir: Path
) -> None:
    assert run_cli_command(home, "cert", "list").exit_code == Exit.OK
    (service_certificates_dir / "wiki").mkdir(parents=True)
    (service_certificates_dir / "wiki.json").write_bytes(
        msgspec.json.encode(ServiceDescription("wiki"))
    )
    status = ServiceStatus(DeploymentReport("wiki", "unknown", "issue", "not granted"))
    (service_certificates_dir / "wiki" / STATUS_FILE).write_bytes(msgspec.json.encode(status))
    (service_certificates_dir / "wiki" / "key.pem").write_text("secret")
    done = run_cli_command(home, "cert", "list")
    assert done.exit_code == Exit.ATTENTION
    assert "wiki: not granted" in done.output
    (listed,) = certmesh("--json", "cert", "list").body["services"]
    assert (listed["trouble"], listed["not_after"]) == ("not granted", None)
    assert (listed["state"], listed["served"]) == ("waiting", "unknown")
    assert certmesh("--json", "--yes", "cert", "remove", "wiki").body["state"] == "removed"
    assert list(service_certificates_dir.iterdir()) == []
    assert run_cli_command(home, "cert", "remove", "../x").exit_code == Exit.FAILED


def test_cert_add_rejects_directory_of_another_service(
    home: Path, service_certificates_dir: Path
) -> None:
    service_certificates_dir.mkdir(parents=True)
    (home / "tls").mkdir()
    (home / "alias").symlink_to("tls")
    wiki = ServiceDescription("wiki", place=str(home / "tls"))
    (service_certificates_dir / "wiki.json").write_bytes(msgspec.json.encode(wiki))
    assert (
        run_cli_command(home, "cert", "add", "git", "--to", str(home / "alias")).exit_code
        == Exit.CONFLICT
    )
    assert [path.name for path in service_certificates_dir.iterdir()] == ["wiki.json"]


def test_cert_add_rejects_label_that_collides_with_a_config_file(
    home: Path, service_certificates_dir: Path
) -> None:
    assert run_cli_command(home, "cert", "add", "api.json").exit_code == Exit.USAGE
    assert not service_certificates_dir.exists()


@pytest.mark.parametrize("name", ["key.pem", "ca.pem"])
def test_cert_add_does_not_replace_foreign_files(
    home: Path, service_certificates_dir: Path, name: str
) -> None:
    (home / "tls").mkdir()
    (home / "tls" / name).write_text("somebody else's")
    done = run_cli_command(home, "cert", "add", "git", "--to", str(home / "tls"))
    assert (done.exit_code, name in done.output) == (Exit.CONFLICT, True)
    assert not service_certificates_dir.exists()


def test_corrupt_file_of_another_service_breaks_neither_add_nor_list(
    home: Path, service_certificates_dir: Path
) -> None:
    service_certificates_dir.mkdir(parents=True)
    (service_certificates_dir / "wiki.json").write_text("{")
    (home / "tls").mkdir()
    run_cli_command(home, "cert", "add", "git", "--to", str(home / "tls"))
    assert (service_certificates_dir / "git.json").exists()
    done = run_cli_command(home, "cert", "list")
    assert (done.exit_code, "corrupt" in done.output) == (Exit.ATTENTION, True)


@pytest.mark.parametrize(
    "options",
    [
        "--group-readable",
        "--user nobody",
        "--pkcs12",
        "--for gopher",
        "--for nginx --to /srv/a;b",
        "--reload nginx;id",
        "--restart a --restart b;id",
        "--reload a --restart b",
        "--to / --user no-such-user",
        "--to / --user 1:no-such-group",
        "--probe printer:https",
        "--probe-wait 1m",
        "--probe tcp://printer:443 --probe-wait 6m",
        "--hook-timeout 0s -- true",
    ],
)
def test_cert_add_rejects_unusable_options(
    home: Path, service_certificates_dir: Path, options: str
) -> None:
    assert run_cli_command(home, "cert", "add", "git", *options.split()).exit_code == Exit.USAGE
    assert not service_certificates_dir.exists()


def test_cert_add_does_not_block_on_a_fifo_among_the_node_files(
    home: Path, paths: Paths, service_certificates_dir: Path
) -> None:
    live = paths.certificates / HOST / "live"
    for directory in (service_certificates_dir, live, home / "tls"):
        directory.mkdir(parents=True)
    os.mkfifo(service_certificates_dir / "wiki.json")
    os.mkfifo(live / "cert.pem")
    (home / "tls" / "fullchain.pem").write_bytes(TLSServerTestCA().issue_leaf("git").chain)
    done = run_cli_command(home, "cert", "add", "git", "--to", str(home / "tls"))
    assert (done.exit_code, "fullchain.pem" in done.output) == (Exit.CONFLICT, True)


@pytest.mark.parametrize(
    ("common_name", "is_accepted"),
    [("wiki", True), ("docs.home.arpa", True), ("git.home.arpa", False)],
)
def test_cert_add_overwrites_an_existing_certificate_only_if_it_is_for_this_service(
    home: Path,
    paths: Paths,
    console: FakeConsole,
    service_certificates_dir: Path,
    *,
    common_name: str,
    is_accepted: bool,
) -> None:
    console.set_error_reply("GET", GRANT, NotPrimaryError("this is a member"))
    ca, host_dir = TLSServerTestCA(), paths.certificates / HOST
    for directory in (host_dir / "1", home / "tls"):
        directory.mkdir(parents=True)
    (host_dir / "live").symlink_to("1")
    (host_dir / "live" / "cert.pem").write_bytes(ca.issue_leaf(HOST).chain)
    (home / "tls" / "fullchain.pem").write_bytes(ca.issue_leaf(common_name).chain)
    options = ("--name", "Docs.home.arpa", "--dns-common-name", "--to", str(home / "tls"))
    run_cli_command(home, "--timeout", "300ms", "cert", "add", "wiki", *options)
    assert (service_certificates_dir / "wiki.json").exists() == is_accepted


@pytest.mark.long
@pytest.mark.parametrize("is_ours", [True, False])
def test_cert_add_manages_only_its_own_trust_store(home, service_certificates_dir, is_ours):
    add, store = ("cert", "add", "wiki", "--to", str(home / "tls")), home / "tls" / files.TRUSTSTORE
    run_cli_command(home, *add, *["--pkcs12"] * is_ours)
    store.parent.mkdir(exist_ok=True)
    store.touch()
    run_cli_command(home, *add, "--pkcs12")
    assert read_config(service_certificates_dir, "wiki").truststore == is_ours
    run_cli_command(home, "cert", "remove", "wiki")
    assert store.exists() != is_ours


def test_cert_list_lets_the_node_learn_of_an_approval(
    certmesh: Certmesh, service_certificates_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service_certificates_dir.mkdir(parents=True)
    config = msgspec.json.encode(ServiceDescription("wiki"))
    (service_certificates_dir / "wiki.json").write_bytes(config)
    report = DeploymentReport("wiki", "unknown", "issue", "needs approval")
    pending = iter([ServiceStatus(report, awaits_approval=True)] * 2)
    installed = ServiceStatus(DeploymentReport("wiki", "installed"))
    monkeypatch.setattr(ServiceFiles, "read_status", lambda _self: next(pending, installed))
    assert certmesh("cert", "list").status == Exit.OK
