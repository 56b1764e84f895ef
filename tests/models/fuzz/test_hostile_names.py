"""Host names that look like paths, options or devices, or use other scripts.

Names are validated on input and again in the broker. None may create a file outside its directory,
whether it comes from a joining host, an operator, a settings file, a hook or a heartbeat.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from broker.cli.root_command import root
from broker.common.errors import MeshError, NameNotAllowedError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.loading import parse_settings
from broker.server.rules.policy.rules import validate_endpoint
from broker.server.subcommands.create import create_mesh
from broker.wire.base import Reply, Request
from broker.wire.cluster.failover import NominateStandby
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer, JoinMeshRequest
from broker.wire.hosts.roster import (
    ListMembers,
    MembersView,
    RecordHeartbeat,
    ReinstateMember,
    RenameMember,
    RevokeMember,
)
from broker.wire.ids import Service
from broker.wire.processes.remote_workers import AuthorizeRemoteWorker
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.mesh_params import create_mesh_params
from tests.support.sample_messages import make_sample_message
from workers.failover.probe_rules import parse_mdns_record
from workers.shared.certificates.store import CertificateStore

HOSTILE_NAMES = (
    "",
    ".",
    "..",
    "../x",
    "../../etc/cron.d/x",
    "/etc/passwd",
    "a/b",
    "a\\b",
    "nas\x00.evil",
    "-rf",
    "--help",
    "CON",
    "NUL.txt",
    "näs",
    "na\u0130s",
    "xn--",
    "\u0430\u0430s",
    "a" * 64,
    "a." * 127 + "a",
    "nas.",
    ".nas",
    "NAS",
    "nas\n",
    "nas\r\nBcc: x",
    "\x1b[2Jnas",
    "nas\u202e",
    "$(reboot)",
    "`id`",
    "nas;id",
    "nas|id",
    "%2e%2e%2f",
    "*",
    "*.home.arpa",
    " nas",
    "~root",
    "nas\ud800".encode("utf-8", "replace").decode(),
)
"""All of these must be rejected as host names."""


@pytest.fixture(scope="module")
def broker_with_member(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[tuple[InProcessBroker, Any, Path]]:
    """A broker with the member `nas`, that member's `Peer`, and the parent of the broker's home."""
    parent = tmp_path_factory.mktemp("n")
    (parent / "home").mkdir()
    broker = InProcessBroker.create_with_new_mesh(parent / "home")
    secret = "x" * 22
    digest = hashlib.sha256(secret.encode()).hexdigest()
    invite = CreateInvite(secret_hash=digest, host="nas", sans=(), ttl_s=900, operator="ann")
    broker.ask(Service.CONSOLE, invite, InviteView)
    join = make_join_request("nas", make_csr("nas"), invite_secret=secret)
    issued = get_issued_certificate(broker.ask(Service.GATEWAY, join, JoinAnswer))
    yield broker, peer_from_certificate(issued, "nas"), parent
    broker.ledger.close()


def make_requests_containing_name(name: str) -> tuple[tuple[Service, Request], ...]:
    """Return one request for each field that accepts a user-supplied name."""
    ann = "ann"
    invite = CreateInvite(secret_hash="00" * 32, host=name, sans=(), ttl_s=900, operator=ann)
    return (
        (Service.CONSOLE, invite),
        (Service.CONSOLE, replace(invite, host="birch", sans=(name,))),
        (Service.CONSOLE, RenameMember(host="nas", new_host=name, operator=ann)),
        (Service.CONSOLE, RenameMember(host=name, new_host="birch", operator=ann)),
        (Service.CONSOLE, RevokeMember(host=name, reason="", operator=ann)),
        (Service.CONSOLE, ReinstateMember(host=name, operator=ann)),
        (Service.CONSOLE, AuthorizeRemoteWorker(host=name, operator=ann)),
        (Service.CONSOLE, NominateStandby(host=name, operator=ann)),
        (Service.GATEWAY, make_join_request(name, make_csr("birch"), invite_secret="y" * 22)),
        (Service.GATEWAY, _make_join_request_with_address(name)),
    )


def _make_join_request_with_address(name: str) -> JoinMeshRequest:
    return make_join_request("birch", make_csr("birch"), addresses=(name,), invite_secret="y" * 22)


def list_member_hosts(broker: InProcessBroker) -> list[str]:
    """Return the host names in the roster."""
    return [row.host for row in broker.ask(Service.CONSOLE, ListMembers(), MembersView).members]


def list_files(directory: Path) -> set[str]:
    """Return the relative paths of everything under `directory`."""
    return {str(path.relative_to(directory)) for path in directory.rglob("*")}


@pytest.mark.parametrize("name", HOSTILE_NAMES)
def test_requests_with_hostile_host_name_are_rejected(
    broker_with_member: tuple[InProcessBroker, Any, Path], name: str
) -> None:
    """The error is a `MeshError`, and no file is created or renamed."""
    broker, _, parent = broker_with_member
    before, hosts = list_files(parent), list_member_hosts(broker)
    for service, request in make_requests_containing_name(name):
        with pytest.raises(MeshError) as refused:
            broker.ask(service, request, Reply)
        assert refused.value.detail.isprintable(), type(request)
    assert list_files(parent) == before
    assert list_member_hosts(broker) == hosts


@pytest.mark.parametrize(
    "name", [*HOSTILE_NAMES, "fe80::1%\x1b[2J", "fe80::1%a\r\nb", "fe80::1%../x"]
)
def test_heartbeat_with_hostile_address_does_not_change_endpoint(
    broker_with_member: tuple[InProcessBroker, Any, Path], name: str
) -> None:
    """The heartbeat is accepted, but its invalid address is not stored.

    A stored address would be distributed to every node.
    """
    broker, peer, _ = broker_with_member
    known = broker.ledger.member_by_host("nas")
    assert known is not None
    endpoint = replace(known.endpoint, addresses=(name,))
    heartbeat = replace(make_sample_message(RecordHeartbeat), peer=peer, endpoint=endpoint)
    broker.ask(Service.GATEWAY, heartbeat, Reply)
    after = broker.ledger.member_by_host("nas")
    assert after is not None
    assert after.endpoint == known.endpoint


@pytest.mark.parametrize("name", HOSTILE_NAMES)
def test_certificate_store_rejects_hostile_name(home: Path, name: str) -> None:
    """The name becomes a directory, so the store validates it again."""
    directory = home / "certs"
    directory.mkdir()
    with pytest.raises(NameNotAllowedError):
        CertificateStore(directory, name)
    assert list_files(home) == {"certs"}


@pytest.mark.parametrize("name", [one for one in HOSTILE_NAMES if one not in {"", "CON", "NAS"}])
def test_create_mesh_rejects_hostile_node_name_before_writing(home: Path, name: str) -> None:
    settings = parse_settings({"node": {"name": name}}, "test settings")
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    with pytest.raises(NameNotAllowedError):
        create_mesh(settings, paths, create_mesh_params("home", "p" * 20, settings=settings))
    assert list_files(home) == set()


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments",
    [("home", "--node-name=../x"), ("home", "--node-name=na\ns"), ("../../x",), ("--", "-rf")],
)
def test_init_with_hostile_name_leaves_no_files(home: Path, arguments: tuple[str, ...]) -> None:
    inner = home / "deep" / "node"
    inner.parent.mkdir()
    done = CliRunner().invoke(root, ["--home", str(inner), "--no-input", "init", *arguments])
    assert done.exit_code == Exit.REFUSED, done.stderr
    assert {path for path in list_files(home) if not path.startswith("deep/node")} == {"deep"}
    assert {path.partition("/")[0] for path in list_files(inner)} <= {"broker.lock", "log"}


@pytest.mark.parametrize("zone", ["\x1b[2J", "a\r\nb", "x" * 900, "../x", "é", " "])
def test_ipv6_zone_id_must_not_be_arbitrary_text(zone: str) -> None:
    """Python accepts any text after the %, and addresses are distributed to all nodes."""
    with pytest.raises(NameNotAllowedError):
        validate_endpoint((f"fe80::1%{zone}",), 7643)
    hint = parse_mdns_record("certmesh-ca-x", ("10.0.0.7", f"fe80::1%{zone}"), 7642, {})
    assert hint is None or all(text.isprintable() and len(text) <= 64 for text in hint.addresses)


@pytest.mark.parametrize("address", ["fe80::1%eth0", "fe80::1%2", "10.0.0.7", "nas.home.arpa"])
def test_validate_endpoint_accepts_ordinary_addresses(address: str) -> None:
    assert validate_endpoint((address,), 7643) == (address,)
