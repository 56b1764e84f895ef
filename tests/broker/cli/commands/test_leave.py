"""`certmesh leave` against a fake primary over real mutual TLS."""

import fcntl
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.commands.leave.cleanup import (
    LeaveInProgressMarker,
    read_leave_marker,
    write_leave_marker,
)
from broker.cli.service import root_helper
from broker.cli.service.unit import build_systemd_unit
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError
from broker.common.host.service_files import SERVICES_DIR
from broker.common.host.systemd import ROOT_VARIABLE
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.units import UnixSeconds
from broker.wire.base import Ack
from broker.wire.hosts.invite import encode_invite
from broker.wire.mesh_api import InviteTicket
from broker.wire.node import Membership, NodeEndpoint, NodeView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole, running_fake_console
from tests.support.cli.sample_views import endpoint
from tests.support.cli.sample_views import node as view
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.shared.certificates.store import CertificateStore

REPOSITORY = Path(__file__).parents[4]
LEAVE = ("POST", "/v1/leave")


@pytest.fixture(autouse=True)
def _add_repository_to_pythonpath(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """The mesh's CA."""
    return SmallCA()


@pytest.fixture
def fake_primary(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake primary that accepts leave requests."""
    with FakeNode(ca, {LEAVE: lambda _: Ack()}, mutual=True) as node:
        yield node


@pytest.fixture
def member_node_paths(paths: Paths, ca: SmallCA, fake_primary: FakeNode) -> Paths:
    """The home of the member nas, with two certificate versions and a pending key."""
    store = CertificateStore(paths.certificates, "nas")
    for _ in range(2):
        store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    store.prepare_csr()
    (paths.certificates / "oldname").symlink_to("nas")
    paths.ledger.write_bytes(b"history")
    paths.trust.mkdir()
    _write_membership(paths, ca, fake_primary.endpoint())
    return paths


@pytest.fixture
def console(member_node_paths: Paths) -> Iterator[FakeConsole]:
    """The fake console of the member."""
    with running_fake_console(member_node_paths.api_socket) as fake:
        yield fake


def _write_membership(paths: Paths, ca: SmallCA, primary: NodeEndpoint) -> None:
    membership = Membership(
        mesh_id="01",
        mesh_name="test",
        pin=ca.pin,
        root_pem=ca.root_pem,
        host="nas",
        member_id="ab",
        server_name=f"nas.{DOMAIN}",
        primary=primary,
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))


def make_unreachable_endpoint() -> NodeEndpoint:
    """Return the endpoint of an unreachable primary."""
    return NodeEndpoint("atlas", ("127.0.0.1",), 9, 9, f"atlas.{DOMAIN}")


def find_private_key_files(home: Path) -> list[Path]:
    """Return every file below `home` with a private key in it."""
    files = (path for path in home.rglob("*") if path.is_file())
    return [path for path in files if b"PRIVATE KEY" in path.read_bytes()]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root removes the helper")
def test_leave_removes_the_root_helper_and_names_the_copies_that_stay(
    member_node_paths: Paths, certmesh: Certmesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "root"))
    monkeypatch.setattr(root_helper, "run_system_command", lambda _command: "")
    config = ServiceDescription("wiki", place="/srv/wiki/tls")
    services = member_node_paths.certificates / SERVICES_DIR
    services.mkdir()
    (services / "wiki.json").write_bytes(msgspec.json.encode(config))
    helper = root_helper.RootHelper(build_systemd_unit(member_node_paths.home, system=True))
    for step in helper.build_install_steps("root", {"wiki": config.destination}):
        step.do()
    assert helper.is_installed
    result = certmesh("--yes", "leave")
    assert (result.status, config.place in result.err) == (Exit.OK, True)
    assert list((tmp_path / "root").rglob(f"{helper.name}*")) == []


@pytest.mark.long
def test_leave_notifies_ca_deletes_keys_and_archives_state(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    assert len(find_private_key_files(member_node_paths.home)) >= 3
    result = certmesh("--json", "--yes", "leave")
    assert result.status == Exit.OK, result.err
    assert len(fake_primary.requests_for_path("/v1/leave")) == 1
    archive = Path(result.body["aside"])
    assert (result.body["host"], result.body["mesh"], result.body["told"]) == ("nas", "test", True)
    assert archive.parent == member_node_paths.home
    assert archive.stat().st_mode & 0o077 == 0
    assert find_private_key_files(member_node_paths.home) == []
    assert (archive / "ledger.db").read_bytes() == b"history"
    assert (archive / "certs" / "nas" / "v0001" / "cert.pem").exists()
    assert (archive / "membership.json").exists()
    marker = member_node_paths.home / "leaving.json"
    for gone in (
        member_node_paths.membership,
        member_node_paths.certificates,
        member_node_paths.ledger,
        member_node_paths.trust,
        marker,
    ):
        assert not gone.exists()
    assert member_node_paths.settings.exists()


@pytest.mark.long
def test_leave_is_idempotent_and_archives_each_membership_separately(
    member_node_paths: Paths, ca: SmallCA, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    first = certmesh("--json", "--yes", "leave").body["aside"]
    again = certmesh("--json", "leave")
    assert (again.status, again.body["aside"]) == (Exit.OK, first)
    store = CertificateStore(member_node_paths.certificates, "nas")
    store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    _write_membership(member_node_paths, ca, fake_primary.endpoint())
    second = certmesh("--json", "--yes", "leave")
    assert second.status == Exit.OK, second.err
    assert second.body["aside"] == f"{first}-2"


def test_join_with_already_used_invite_keeps_membership(
    member_node_paths: Paths, certmesh: Certmesh, console: FakeConsole
) -> None:
    ticket = InviteTicket(("127.0.0.1",), 9, "ab" * 32, "nas", UnixSeconds(1), "secret", "01")
    own = msgspec.json.decode(member_node_paths.membership.read_bytes(), type=Membership)
    used = replace(own, invite_id=hashlib.sha256(b"secret").hexdigest())
    member_node_paths.membership.write_bytes(msgspec.json.encode(used))
    console.answer("GET", "/v1/node", view(role="member"))
    text = encode_invite(ticket)
    for words in ((text,), ("",), ("--again", "--yes", text)):
        result = certmesh("join", *words)
        assert (result.status, result.out) == (Exit.OK, "nas is already a member of test\n"), (
            result.err
        )
        assert result.err == ""
    other = encode_invite(replace(ticket, host="pi", secret="new"))
    assert certmesh("join", other).status == Exit.CONFLICT
    console.answer("GET", "/v1/node", view(role="member", put_out="nas was revoked"))
    assert certmesh("join", text).status == Exit.CONFLICT
    refused = certmesh("join", "--again", "--yes", text)
    assert (refused.status, "--rejoin" in refused.err) == (Exit.REFUSED, True)
    assert member_node_paths.membership.exists()


@pytest.mark.usefixtures("member_node_paths")
def test_join_on_a_stopped_member_warns_that_it_may_have_been_revoked(certmesh: Certmesh) -> None:
    result = certmesh("join", "", "--json")
    assert (result.status, result.body["changed"]) == (Exit.OK, False)
    assert [problem["code"] for problem in result.body["problems"]] == [
        "node.membership_unverified"
    ]


@pytest.mark.long
def test_stopped_node_joins_again_with_another_reusable_invite(
    member_node_paths: Paths, certmesh: Certmesh
) -> None:
    own = msgspec.json.decode(member_node_paths.membership.read_bytes(), type=Membership)
    used = replace(own, invite_id=hashlib.sha256(b"old").hexdigest())
    member_node_paths.membership.write_bytes(msgspec.json.encode(used))

    def join(secret: str, *options: str) -> dict[str, object]:
        ticket = InviteTicket(("127.0.0.1",), 9, own.pin, "*", UnixSeconds(1), secret, own.mesh_id)
        words = ("join", encode_invite(ticket), "--node-name", "nas", *options)
        return certmesh("--json", "--yes", *words).body

    assert join("new")["changed"] is False
    assert join("old", "--again")["changed"] is False
    assert join("new", "--again")["code"] == "invite_expired"  # so it did try the invite


@pytest.mark.parametrize(
    ("result", "advice"),
    [
        (view(host="nas"), "ca destroy"),
        (view(host="nas", key_holders=(endpoint("pi"),)), "standby step-down --to pi"),
        (view(host="nas", role="standby"), "on the primary: certmesh standby remove nas"),
    ],
)
def test_leave_command_on_primary_or_standby_is_rejected_with_role_specific_hint(
    result: NodeView,
    advice: str,
    member_node_paths: Paths,
    certmesh: Certmesh,
    console: FakeConsole,
) -> None:
    member_node_paths.authority.mkdir()
    console.answer("GET", "/v1/node", result)
    refused = certmesh("--yes", "leave")
    assert (refused.status, advice in refused.err) == (Exit.CONFLICT, True), refused.err


@pytest.mark.parametrize("check", ["127.0.0.1:7450", ""])
def test_leave_warns_before_it_asks_if_a_proxy_may_use_this_hosts_check(
    member_node_paths: Paths, certmesh: Certmesh, check: str
) -> None:
    assert certmesh("config", "set", f"listen.check={check}").status == Exit.OK
    result = certmesh("leave")
    assert (result.status, member_node_paths.membership.exists()) == (Exit.USAGE, True)
    assert ("refuses every request" in result.err) == bool(check)


def test_leave_requires_confirmation(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    assert certmesh("leave").status == Exit.USAGE
    assert member_node_paths.membership.exists()
    assert not fake_primary.received


@pytest.mark.long
def test_leave_with_unreachable_ca_requires_force(
    member_node_paths: Paths, ca: SmallCA, certmesh: Certmesh
) -> None:
    _write_membership(member_node_paths, ca, make_unreachable_endpoint())
    result = certmesh("--yes", "leave")
    assert result.status == Exit.UNREACHABLE
    assert "leave --force" in result.err
    assert member_node_paths.membership.exists()
    assert find_private_key_files(member_node_paths.home)
    forced = certmesh("--yes", "leave", "--force")
    assert forced.status == Exit.OK
    assert "still lists nas" in forced.err
    assert "certmesh host revoke nas" in forced.err
    assert find_private_key_files(member_node_paths.home) == []


@pytest.mark.long
def test_leave_force_does_not_override_rejection_by_ca(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:

    def reject_standby_leave(_visit: RecordedRequest) -> Ack:
        raise ConflictError("nas is a standby", hint="certmesh standby remove nas")

    fake_primary.table[LEAVE] = reject_standby_leave
    result = certmesh("--yes", "leave", "--force")
    assert result.status == Exit.CONFLICT
    assert "standby remove nas" in result.err
    assert member_node_paths.membership.exists()


def test_leave_with_local_ca_key_fails_without_contacting_primary(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    member_node_paths.authority.mkdir()
    assert certmesh("--yes", "leave", "--force").status == Exit.CONFLICT
    assert not fake_primary.received
    assert member_node_paths.membership.exists()


def test_revoked_ca_key_holder_can_leave_and_deletes_unlock_credential(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    for secret in (
        member_node_paths.authority / "keys.sealed",
        member_node_paths.ca_unlock_secret_file,
    ):
        secret.parent.mkdir(exist_ok=True)
        secret.write_bytes(b"sealed")
    with running_fake_console(member_node_paths.api_socket) as console:
        console.answer("GET", "/v1/node", replace(view(role="standby"), put_out="nas was revoked"))
        result = certmesh("--json", "--yes", "leave", "--force")
    assert result.status == Exit.OK, result.err
    assert not fake_primary.received
    assert (Path(result.body["aside"]) / "ca" / "keys.sealed").exists()
    assert not list(member_node_paths.home.rglob(member_node_paths.ca_unlock_secret_file.name))
    assert not member_node_paths.authority.exists()


def test_interrupted_leave_resumes_without_contacting_ca(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    marker = write_leave_marker(member_node_paths, "2026-01-02", ca_notified=True)
    assert (
        read_leave_marker(member_node_paths)
        == marker
        == LeaveInProgressMarker(told=True, place="left-2026-01-02")
    )
    (member_node_paths.home / marker.place).mkdir()
    member_node_paths.ledger.rename(member_node_paths.home / marker.place / "ledger.db")
    result = certmesh("--json", "leave")
    assert result.status == Exit.OK, result.err
    assert result.body["aside"] == str(member_node_paths.home / "left-2026-01-02")
    assert not fake_primary.received
    assert (member_node_paths.home / marker.place / "membership.json").exists()


@pytest.mark.long
def test_marker_file_from_earlier_leave_command_does_not_affect_new_membership(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    marker = write_leave_marker(member_node_paths, "2026-01-02", ca_notified=True)
    (member_node_paths.home / marker.place).mkdir()
    (member_node_paths.home / marker.place / "membership.json").write_bytes(b"the earlier one")
    assert certmesh("leave").status == Exit.USAGE
    assert find_private_key_files(member_node_paths.home)
    result = certmesh("--json", "--yes", "leave")
    assert result.status == Exit.OK, result.err
    assert len(fake_primary.requests_for_path("/v1/leave")) == 1
    assert result.body["aside"] != str(member_node_paths.home / marker.place)


def test_leave_can_be_resumed_after_storage_error(
    member_node_paths: Paths, fake_primary: FakeNode, certmesh: Certmesh
) -> None:
    """The membership file is moved last so that a retry can find it."""
    marker = write_leave_marker(member_node_paths, "2026-01-02", ca_notified=True)
    blocked = member_node_paths.home / marker.place / "ledger.db"
    (blocked / "something").mkdir(parents=True)
    result = certmesh("leave")
    assert result.status == Exit.FAILED
    assert "run the command again" in result.err
    assert member_node_paths.membership.exists()
    (blocked / "something").rmdir()
    blocked.rmdir()
    assert certmesh("leave").status == Exit.OK
    assert not member_node_paths.membership.exists()
    assert not fake_primary.received


@pytest.mark.long
def test_leave_fails_while_broker_holds_ledger_lock(
    member_node_paths: Paths, certmesh: Certmesh
) -> None:
    """A broker that was started by hand is unknown to supervisord."""
    descriptor = os.open(member_node_paths.lock, os.O_RDWR | os.O_CREAT)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        result = certmesh("--yes", "leave")
    finally:
        os.close(descriptor)
    assert result.status == Exit.CONFLICT
    assert member_node_paths.membership.exists()
    assert member_node_paths.ledger.exists()
    assert certmesh("leave").status == Exit.OK


def test_question_names_the_services_that_it_revokes(
    member_node_paths: Paths, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    (services := member_node_paths.certificates / SERVICES_DIR).mkdir()
    (services / "wiki.json").write_bytes(msgspec.json.encode(ServiceDescription("wiki")))
    monkeypatch.setattr("broker.cli.terminal.prompt.ask_yes_no", ask := Mock(return_value=False))
    assert certmesh("leave").status == Exit.FAILED
    assert "revokes the certificates of these services: wiki." in ask.call_args.args[1]


@pytest.mark.long
def test_leave_archives_and_names_the_copy_of_an_unreachable_ca(
    member_node_paths: Paths, certmesh: Certmesh, ca: SmallCA
) -> None:
    paths = member_node_paths
    _write_membership(paths, ca, make_unreachable_endpoint())
    paths.kept_backups.mkdir()
    (paths.kept_backups / "last.cmbackup").write_bytes(b"the CA")

    result = certmesh("leave", "--force", "--yes")

    (copy,) = paths.data.glob("left-*/*/last.cmbackup")
    assert copy.read_bytes() == b"the CA"
    assert str(copy.parent) in result.err
