"""A member can obtain certificates only for its own services, and only with granted names."""

import pytest
from cryptography import x509
from cryptography.x509.oid import NameOID

from broker.common.errors import (
    ConflictError,
    MalformedMessageError,
    NameNotAllowedError,
    NotFoundError,
    RenewalNotDueError,
    ThrottledError,
)
from broker.server.authority.names.issuance_quota import ISSUANCE_QUOTA
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    ChangeGuestNames,
    GuestView,
    IssueServiceCertificate,
)
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.ledger.ledger_helpers import list_revoked
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh

WIKI = "wiki.home.arpa"


@pytest.fixture
def three_node_mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with atlas as primary, and birch and cedar as members."""
    return make_mesh("birch", "cedar")


def grant_service_certificate(
    mesh: InProcessMesh, host: str, *names: str, label: str = "wiki"
) -> GuestView:
    """Grant `host` a service certificate with the given names."""
    request = AuthorizeServiceCertificate(label, names, None, host, "ann")
    return mesh.primary().ask(Service.CONSOLE, request, GuestView)


def request_service_certificate(
    mesh: InProcessMesh, host: str, label: str = "wiki"
) -> x509.Certificate:
    """Request the service certificate through the gateway, as the member's renewal worker does."""
    request = IssueServiceCertificate(label=label, csr=make_csr(label), peer=mesh[host].peer)
    answer = mesh.primary().ask(Service.GATEWAY, request, RenewalAnswer)
    return x509.load_der_x509_certificate(answer.issued.leaf)


def test_primary_is_told_to_name_its_own_service(three_node_mesh: InProcessMesh) -> None:
    with pytest.raises(NotFoundError) as refused:
        request_service_certificate(three_node_mesh, "atlas")
    first, _, rest = refused.value.hint.partition(", or ")
    assert first.endswith("cert add on atlas with --name NAME")
    assert "certmesh cert grant wiki@atlas --name NAME" in rest


def test_service_certificate_is_issued_only_to_the_granted_member(
    three_node_mesh: InProcessMesh,
) -> None:
    with pytest.raises(NotFoundError) as refused:
        request_service_certificate(three_node_mesh, "birch")
    assert "certmesh cert grant wiki@birch" in refused.value.hint
    shown = grant_service_certificate(three_node_mesh, "birch", WIKI)
    assert (shown.guest.host, shown.guest.lifetime_s) == ("birch", 30 * 86_400)
    leaf = request_service_certificate(three_node_mesh, "birch")
    assert leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value == "wiki"
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [WIKI]
    with pytest.raises(NotFoundError):
        request_service_certificate(three_node_mesh, "cedar")


def test_identical_grant_is_idempotent_and_conflicting_grant_is_rejected(
    three_node_mesh: InProcessMesh,
) -> None:
    first = grant_service_certificate(three_node_mesh, "birch", WIKI)
    assert grant_service_certificate(three_node_mesh, "birch").guest == first.guest
    with pytest.raises(NameNotAllowedError, match="shared"):
        grant_service_certificate(three_node_mesh, "cedar", WIKI)
    with pytest.raises(ConflictError, match="different names"):
        grant_service_certificate(three_node_mesh, "birch", "other.home.arpa")
    with pytest.raises(NameNotAllowedError, match=r"\bhost\b.*\bbirch\b"):
        grant_service_certificate(three_node_mesh, "cedar", "birch.home.internal", label="shop")
    with pytest.raises(NotFoundError, match="no active host"):
        grant_service_certificate(three_node_mesh, "nobody", "x.home.arpa", label="shop")


def test_primary_service_certificate_cannot_be_requested_by_gateway(
    three_node_mesh: InProcessMesh,
) -> None:
    """The network-facing gateway must not be able to obtain the primary's service certificates."""
    grant_service_certificate(three_node_mesh, "", WIKI)
    request, atlas = (
        IssueServiceCertificate(label="wiki", csr=make_csr("wiki")),
        three_node_mesh.primary(),
    )
    assert atlas.ask(Service.RENEWAL, request, RenewalAnswer).issued.serial
    with pytest.raises(MalformedMessageError):
        atlas.ask(Service.GATEWAY, request, RenewalAnswer)


def test_service_certificate_requests_are_rate_limited(three_node_mesh: InProcessMesh) -> None:
    """Service certificate requests are rate limited because each one adds a journal entry."""
    grant_service_certificate(three_node_mesh, "birch", WIKI)
    for _ in range(ISSUANCE_QUOTA.burst):
        request_service_certificate(three_node_mesh, "birch")
    with pytest.raises(ThrottledError):
        request_service_certificate(three_node_mesh, "birch")


def test_revoking_member_revokes_its_service_certificates(three_node_mesh: InProcessMesh) -> None:
    grant_service_certificate(three_node_mesh, "birch", WIKI)
    request_service_certificate(three_node_mesh, "birch")
    three_node_mesh.primary().ask(
        Service.CONSOLE, RevokeMember("birch", "lost", "ann"), RevocationAnswer
    )
    ledger = three_node_mesh.primary().broker.ledger
    assert len(list_revoked(ledger, 0, "guest")) == 1
    assert grant_service_certificate(three_node_mesh, "cedar", WIKI).guest.host == "cedar"


def test_conditional_service_certificate_renewal_succeeds_only_after_its_names_change(
    three_node_mesh: InProcessMesh,
) -> None:
    atlas, peer = three_node_mesh["atlas"], three_node_mesh["birch"].peer
    grant_service_certificate(three_node_mesh, "birch", WIKI)
    serial = f"{request_service_certificate(three_node_mesh, 'birch').serial_number:x}"
    request = IssueServiceCertificate(
        label="wiki",
        csr=make_csr("wiki"),
        peer=peer,
        dns_common_name=True,
        unless_names_match=serial,
    )
    with pytest.raises(RenewalNotDueError):
        atlas.ask(Service.GATEWAY, request, RenewalAnswer)
    atlas.ask(Service.CONSOLE, ChangeGuestNames("wiki", ("docs.home.arpa",), (), "ann"), GuestView)
    leaf = x509.load_der_x509_certificate(
        atlas.ask(Service.GATEWAY, request, RenewalAnswer).issued.leaf
    )
    assert leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value == WIKI


def test_service_certificate_grant_sets_and_changes_the_certificate_lifetime(
    three_node_mesh: InProcessMesh,
) -> None:
    for days, expected in ((365, 365), (0, 365), (90, 90)):
        request = AuthorizeServiceCertificate("wiki", (WIKI,), None, "birch", "ann", days * 86_400)
        view = three_node_mesh["atlas"].ask(Service.CONSOLE, request, GuestView)
        assert view.guest.lifetime_s == expected * 86_400


@pytest.mark.long
def test_rate_limit_allows_a_five_minute_lifetime(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    request = AuthorizeServiceCertificate("wiki", (WIKI,), None, "birch", "ann", 300)
    mesh.primary().ask(Service.CONSOLE, request, GuestView)
    for _ in range(2 * ISSUANCE_QUOTA.burst):
        assert request_service_certificate(mesh, "birch")
        mesh.clock.advance(170_000)
        mesh.run(7_000)


def test_service_keeps_a_chosen_lifetime_that_equals_the_policys(
    three_node_mesh: InProcessMesh,
) -> None:
    atlas, month_s = three_node_mesh.primary(), 30 * 86_400
    device = AuthorizeServiceCertificate("tv", ("tv.home.arpa",), None, "birch", "ann", month_s)
    atlas.ask(Service.CONSOLE, device, GuestView)
    for lifetime_s, warns in ((month_s, False), (2 * month_s, True)):
        request = SetPolicy(PolicyPatch(leaf_lifetime_s=lifetime_s), "ann")
        view = atlas.ask(Service.CONSOLE, request, PolicyView)
        assert ("policy.service_lifetimes" in [problem.code for problem in view.problems]) == warns
        assert [row.lifetime_s for row in atlas.broker.ledger.guests(("", ""), 9)] == [month_s]


def test_service_follows_the_policy_until_a_lifetime_is_chosen(make_mesh: MakeMesh) -> None:
    mesh, day_s = make_mesh("birch"), 86_400
    for options, policy_days, expected in (
        ({}, 60, 60),
        ({"lifetime_s": 30 * day_s}, 90, 30),
        ({"follow_policy": True}, 45, 45),
    ):
        grant = AuthorizeServiceCertificate("wiki", (WIKI,), None, "birch", "ann", **options)
        mesh.primary().ask(Service.CONSOLE, grant, GuestView)
        change = SetPolicy(PolicyPatch(leaf_lifetime_s=policy_days * day_s), "ann")
        mesh.primary().ask(Service.CONSOLE, change, PolicyView)
        request = IssueServiceCertificate(
            label="wiki", csr=make_csr("wiki"), peer=mesh["birch"].peer
        )
        issued = mesh.primary().ask(Service.GATEWAY, request, RenewalAnswer).issued
        assert (issued.not_after - issued.not_before) // day_s == expected
