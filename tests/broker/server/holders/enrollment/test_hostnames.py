"""Any host name that an invite or rename accepts can be certified and can authenticate."""

import hashlib
import itertools
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from hypothesis import example, given, settings
from hypothesis import strategies as st

from broker.common.clock import wall_clock_s
from broker.common.errors import AlreadyEnrolledError, ConflictError, NameNotAllowedError
from broker.common.units import UnixSeconds
from broker.server.holders.roster.lifecycle import symlink_renamed_certificate_directory
from broker.server.rules.pki.authority import der_to_pem
from broker.wire.base import Ack, Reply, Request
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
    PollPendingJoinRequest,
)
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate
from broker.wire.hosts.roster import (
    ChangeMemberSANs,
    LeaveMesh,
    MemberView,
    RenameMember,
    RevocationAnswer,
    RevokeMember,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import AnyFact, MemberRenamed
from broker.wire.journal.records.enrollment import ApprovalGranted, ApprovalRequested
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)
from tests.support.mesh.in_process_mesh import InProcessMesh
from workers.gateway import peer_identity
from workers.gateway.peer_identity import decode_peer_certificate
from workers.shared.certificates.key import make_key_and_csr

ADDRESSES = ["10.1.2.3", "1.2", "nas.7", "nas.0x7f", "fd00::7"]
POD = f"web-{'7d9f' * 12}.shop-frontend.production.pods.cluster.internal"
"""A Kubernetes-style pod name that exceeds the 64-character common name limit."""


@pytest.fixture
def mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with primary atlas (127.0.0.1) and members birch (.2) and cedar (.3)."""
    return make_mesh("birch", "cedar")


def create_invite(broker: InProcessBroker, host: str, *sans: str, secret: str = "") -> InviteView:
    """Create an invite whose secret defaults to the host name."""
    digest = hashlib.sha256((secret or host).encode()).hexdigest()
    return broker.ask(Service.CONSOLE, CreateInvite(digest, host, sans, 3600, "ann"), InviteView)


def join_with_invite(
    broker: InProcessBroker, host: str, secret: str, source: str = "127.0.0.9"
) -> tuple[bytes, IssuedCertificateChain]:
    """Join with an invite, and return the new private key and certificate."""
    key, csr = make_key_and_csr(host)
    request = make_join_request(host, csr, invite_secret=secret, source=source, addresses=(source,))
    return key, get_issued_certificate(broker.ask(Service.GATEWAY, request, JoinAnswer))


def get_identity_from_tls_handshake(
    home: Path, key: bytes, issued: IssuedCertificateChain
) -> WhoAmI:
    """Do an in-memory mutual TLS handshake and build the `WhoAmI` that a gateway would send."""
    file = home / "member.pem"
    file.write_bytes(key + der_to_pem(issued.leaf).encode() + der_to_pem(issued.issuing).encode())
    client, server = (
        ssl.SSLContext(protocol) for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
    )
    for context in (client, server):
        context.load_cert_chain(file)
        context.load_verify_locations(cadata=der_to_pem(issued.root))
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    there, here = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(here, there), server.wrap_bio(there, here, server_side=True)
    for _ in range(3):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    session = ends[1]
    return WhoAmI(
        peer_identity.read_from_certificate(
            session.getpeercert(binary_form=True) or b"",
            decode_peer_certificate(session.getpeercert),
            "",
        )
    )


LABEL = st.from_regex(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", fullmatch=True)
DOMAIN = st.sampled_from(["home.internal", "local", "home.arpa", "internal", "lab", "7", "0x1"])
HOSTS = st.one_of(
    LABEL,
    st.ip_addresses().map(str),
    st.tuples(st.lists(LABEL, min_size=1, max_size=5), DOMAIN).map(
        lambda parts: ".".join([*parts[0], parts[1]])
    ),
)


class HostNameChecker:
    """Enroll and rename hosts, checking that each accepted name can authenticate.

    `authenticated_hosts` holds the names that were authenticated over mutual TLS.
    """

    def __init__(self, mesh: InProcessMesh) -> None:
        self.broker = mesh["atlas"].broker
        self.authenticated_hosts: set[str] = set()
        self._home = mesh.home
        self._invites = itertools.count()

    def enroll(self, host: str) -> WhoAmI | None:
        """Enroll `host` and return its identity, or None if the invite rejects the name."""
        secret = f"secret {next(self._invites)}"
        try:
            create_invite(self.broker, host, secret=secret)
        except NameNotAllowedError, AlreadyEnrolledError:
            return None
        return self._authenticate_by_tls_handshake(
            host, *join_with_invite(self.broker, host, secret)
        )

    def rename(self, member: WhoAmI, host: str) -> WhoAmI | None:
        """Rename and renew a member; return its new identity, or None if the name is rejected."""
        request = RenameMember(member.peer.host, host, "ann")
        try:
            self.broker.ask(Service.CONSOLE, request, MemberView)
        except NameNotAllowedError, ConflictError:
            return None
        key, csr = make_key_and_csr(host)
        renewal = RenewCallerCertificate(peer=member.peer, csr=csr)
        return self._authenticate_by_tls_handshake(
            host, key, self.broker.ask(Service.GATEWAY, renewal, RenewalAnswer).issued
        )

    def _authenticate_by_tls_handshake(
        self, host: str, key: bytes, issued: IssuedCertificateChain
    ) -> WhoAmI:
        seen = get_identity_from_tls_handshake(self._home, key, issued)
        answer = self.broker.ask(Service.GATEWAY, seen, WhoAmIAnswer)
        assert answer.host == seen.peer.host == host
        self.authenticated_hosts.add(host)
        return seen


@pytest.mark.long
def test_every_accepted_host_name_gets_certificate_and_authenticates(make_mesh: MakeMesh) -> None:
    checker = HostNameChecker(make_mesh())

    @settings(max_examples=60, deadline=None)
    @given(HOSTS, HOSTS)
    @example(POD, "a")
    @example("b", POD.replace("web", "api"))
    @example(f"{'x.' * 120}internal", "1.2")
    def check_enroll_and_rename(first: str, second: str) -> None:
        member = checker.enroll(first)
        if member is not None:
            member = checker.rename(member, second) or member
            checker.broker.ask(Service.GATEWAY, LeaveMesh(member.peer), Ack)

    check_enroll_and_rename()
    assert any("." not in host for host in checker.authenticated_hosts)
    assert any(len(host) > 64 for host in checker.authenticated_hosts)


@pytest.mark.parametrize("host", ADDRESSES)
def test_ip_address_is_rejected_as_host_name_in_invite_rename_and_join(
    mesh: InProcessMesh, host: str
) -> None:
    broker = mesh["atlas"].broker
    requests: list[tuple[Request, type[Reply]]] = [
        (CreateInvite("ab" * 32, host, (), 3600, "ann"), InviteView),
        (RenameMember("cedar", host, "ann"), MemberView),
    ]
    for request, kind in requests:
        with pytest.raises(
            NameNotAllowedError, check=has_reason(Reason.NAME_LOOKS_LIKE_ADDRESS)
        ) as refused:
            broker.ask(Service.CONSOLE, request, kind)
        assert "such as nas" in refused.value.hint
    with pytest.raises(NameNotAllowedError, check=has_reason(Reason.NAME_LOOKS_LIKE_ADDRESS)):
        broker.ask(
            Service.GATEWAY, make_join_request(host, make_csr("x"), totp_code="123456"), JoinAnswer
        )


def test_invite_rejects_names_that_join_would_reject(mesh: InProcessMesh) -> None:
    broker = mesh["atlas"].broker
    with pytest.raises(NameNotAllowedError, check=has_reason(Reason.NAME_OUTSIDE_POLICY)):
        create_invite(broker, "web.lab")
    sites = [f"site-{number}.home.internal" for number in range(64)]
    with pytest.raises(NameNotAllowedError, match="65 names are too many"):
        create_invite(broker, "web", *sites)
    create_invite(broker, "web", *sites[:62], "Wiki.home.internal")
    _, issued = join_with_invite(broker, "web", "web")
    names = get_subject_alt_names(issued)
    assert (len(names), names[0]) == (64, "web.home.internal")
    assert "wiki.home.internal" in names
    assert "web.local" not in names


def get_subject_alt_names(issued: IssuedCertificateChain) -> list[str]:
    """Return the subject alternative names of a certificate."""
    leaf = x509.load_der_x509_certificate(issued.leaf)
    found = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(name.value) for name in found]


def renew_member_certificate(mesh: InProcessMesh, member: str, host: str) -> IssuedCertificateChain:
    """Renew a member's certificate with a CSR for `host`."""
    request = RenewCallerCertificate(peer=mesh[member].peer, csr=make_csr(host))
    return mesh["atlas"].ask(Service.GATEWAY, request, RenewalAnswer).issued


def test_rename_omits_mdns_name_when_san_limit_is_reached(mesh: InProcessMesh) -> None:
    mesh["atlas"].ask(Service.CONSOLE, RenameMember("cedar", "w.home.arpa", "ann"), MemberView)
    sites = tuple(f"site-{number}.home.internal" for number in range(62))
    full = ChangeMemberSANs("w.home.arpa", sites, (), "ann")
    assert len(mesh["atlas"].ask(Service.CONSOLE, full, MemberView).member.sans) == 64
    short = mesh["atlas"].ask(Service.CONSOLE, RenameMember("w.home.arpa", "w", "ann"), MemberView)
    assert len(short.member.sans) == 64
    assert "w.local" not in short.member.sans
    assert len(get_subject_alt_names(renew_member_certificate(mesh, "cedar", "w"))) == 64


def append_journal_records(broker: InProcessBroker, *facts: AnyFact) -> None:
    """Append journal records directly to the ledger, without the broker's validation."""
    broker.ledger.begin()
    for fact in facts:
        broker.ledger.append(fact, actor="ann", now=wall_clock_s())
    broker.ledger.commit()


def rename_without_validation(mesh: InProcessMesh, host: str, sans: tuple[str, ...]) -> None:
    """Rename the member cedar and set its SANs unchecked, as an older certmesh version could."""
    broker = mesh["atlas"].broker
    member = broker.ledger.member_by_host("cedar")
    assert member is not None
    append_journal_records(
        broker, MemberRenamed(member.member_id, "cedar", host, sans, member.endpoint)
    )


def test_member_that_an_older_version_named_after_an_ip_address_can_be_renamed(
    mesh: InProcessMesh,
) -> None:
    rename_without_validation(mesh, "127.0.0.3", ("127.0.0.3", "wiki.home.internal"))
    with pytest.raises(NameNotAllowedError, match="parse the name as an IP address") as refused:
        renew_member_certificate(mesh, "cedar", "127.0.0.3")
    assert "certmesh host rename 127.0.0.3 NEW" in refused.value.hint
    request = RenameMember("127.0.0.3", "oak", "ann")
    mesh["atlas"].ask(Service.CONSOLE, request, MemberView)
    names = ["oak.home.internal", "oak.local", "127.0.0.3", "wiki.home.internal"]
    assert get_subject_alt_names(renew_member_certificate(mesh, "cedar", "oak")) == names


def test_join_approved_by_an_older_version_is_rejected_if_its_name_is_an_ip_address(
    mesh: InProcessMesh,
) -> None:
    broker, csr = mesh["atlas"].broker, make_csr("10.1.2.3")
    ticket = ApprovalRequested(
        approval_id="ab" * 8,
        host="10.1.2.3",
        sans=("10.1.2.3",),
        csr=csr,
        key_hash="cd" * 32,
        ticket_hash=hashlib.sha256(b"ticket").hexdigest(),
        method="totp",
        source="127.0.0.9",
        words=(),
        addresses=("127.0.0.9",),
        mesh_port=7643,
        enroll_port=7642,
        expires_at=UnixSeconds(wall_clock_s() + 60),
    )
    append_journal_records(broker, ticket, ApprovalGranted("ab" * 8, "ann"))
    with pytest.raises(NameNotAllowedError, check=has_reason(Reason.NAME_LOOKS_LIKE_ADDRESS)):
        broker.ask(Service.GATEWAY, PollPendingJoinRequest("ab" * 8, "ticket"), JoinAnswer)


@pytest.mark.parametrize("way", ["names", "rename"])
def test_member_given_too_many_sans_by_an_older_version_can_be_repaired(
    mesh: InProcessMesh, way: str
) -> None:
    sites = tuple(f"site-{number}.home.internal" for number in range(63))
    rename_without_validation(mesh, "w", ("w.home.internal", "w.local", *sites))
    with pytest.raises(NameNotAllowedError, match="w has 65 names") as refused:
        renew_member_certificate(mesh, "cedar", "w")
    assert "certmesh host names w --remove NAME" in refused.value.hint
    request = (
        ChangeMemberSANs("w", (), ("w.local",), "ann")
        if way == "names"
        else RenameMember("w", "x", "ann")
    )
    host = mesh["atlas"].ask(Service.CONSOLE, request, MemberView).member.host
    assert len(get_subject_alt_names(renew_member_certificate(mesh, "cedar", host))) == 64


def add_ip_address_san(mesh: InProcessMesh, host: str, address: str) -> MemberView:
    """Add an IP address to a member's SANs."""
    request = ChangeMemberSANs(host, (address,), (), "ann")
    return mesh["atlas"].ask(Service.CONSOLE, request, MemberView)


def test_address_of_another_member_is_rejected_as_san(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    for address, holder in (("127.0.0.1", "atlas"), ("127.0.0.2", "birch")):
        with pytest.raises(NameNotAllowedError, match=f"address of the host {holder}") as refused:
            add_ip_address_san(mesh, "cedar", address)
        assert "impersonate that host" in refused.value.hint
        with pytest.raises(NameNotAllowedError, match=holder):
            create_invite(mesh["atlas"].broker, "elm", address)
    assert "127.0.0.7" in add_ip_address_san(mesh, "cedar", "127.0.0.7").member.sans


def test_address_reassigned_by_dhcp_can_be_given_to_its_new_host(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    broker = mesh["atlas"].broker
    create_invite(broker, "elm")
    _, issued = join_with_invite(broker, "elm", "elm", source="127.0.0.2")
    assert "127.0.0.2" in get_subject_alt_names(issued)
    # elm connects from that address, so it may have it even though birch also reports it.
    broker.ask(Service.CONSOLE, ChangeMemberSANs("elm", (), ("127.0.0.2",), "ann"), MemberView)
    assert "127.0.0.2" in add_ip_address_san(mesh, "elm", "127.0.0.2").member.sans
    with pytest.raises(NameNotAllowedError):
        add_ip_address_san(mesh, "cedar", "127.0.0.2")
    broker.ask(Service.CONSOLE, RevokeMember("elm", "gone", "ann"), RevocationAnswer)
    mesh["birch"].down = True
    mesh.clock.advance(3_700_000)
    mesh.run(500)  # the primary detects the pause and probes its peers before serving
    mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["atlas"]))
    assert "127.0.0.2" in add_ip_address_san(mesh, "cedar", "127.0.0.2").member.sans


def test_longest_host_name_fits_in_backup_and_archive_file_names(home: Path) -> None:
    longest = f"{'x.' * 122}internal"
    broker = InProcessBroker.create_with_new_mesh(home / "node", node={"name": longest})
    assert take_backup(broker).is_file()
    for host in ("nas", longest):
        (home / host).mkdir()
    symlink_renamed_certificate_directory(home, "nas", longest)
    assert (home / longest).samefile(home / "nas")
