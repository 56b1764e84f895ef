"""Reading and changing the issuance policy, and its enforcement at enrollment and renewal."""

from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    ForbiddenError,
    NameNotAllowedError,
    NotPrimaryError,
    PolicyRefusedError,
)
from broker.common.runtime.paths import resolve_node_paths
from broker.server.ledger.ledger import Ledger
from broker.server.subcommands.create import create_mesh
from broker.server.subsystems import build_subsystems
from broker.wire.authority.policy import GetPolicy, PolicyPatch, PolicyView, SetPolicy
from broker.wire.hosts.approval import ApprovalView, DecideApproval
from broker.wire.hosts.enrollment import (
    EnrollmentView,
    IssuedCertificateChain,
    JoinAnswer,
    PollPendingJoinRequest,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate
from broker.wire.ids import Service
from tests.broker.server.authority.policy_helpers import (
    DAY_S,
    count_journal_events,
    create_invite,
    enroll_host_by_invite,
)
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import (
    PASSPHRASE,
    InProcessBroker,
    get_issued_certificate,
    make_broker_settings,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.mesh_params import create_mesh_params
from tests.support.mesh.totp import current_totp_code


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A primary that requires no approval, with members in 127.0.0.0/8."""
    return InProcessBroker.create_with_new_mesh(home)


def set_policy(broker: InProcessBroker, *, dry_run: bool = False, **fields: Any) -> PolicyView:
    """Change the issuance policy as the operator ann."""
    request = SetPolicy(PolicyPatch(**fields), "ann", dry_run=dry_run)
    return broker.ask(Service.CONSOLE, request, PolicyView)


def get_policy(broker: InProcessBroker) -> PolicyView:
    return broker.ask(Service.CONSOLE, GetPolicy(), PolicyView)


def renew_member_certificate(
    broker: InProcessBroker, host: str, issued: IssuedCertificateChain
) -> IssuedCertificateChain:
    request = RenewCallerCertificate(peer=peer_from_certificate(issued, host), csr=make_csr(host))
    return broker.ask(Service.GATEWAY, request, RenewalAnswer).issued


def get_subject_alt_names(issued: IssuedCertificateChain) -> list[str]:
    """Return the SANs of the issued certificate."""
    leaf = x509.load_der_x509_certificate(issued.leaf)
    sans = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(name.value) for name in sans]


def test_policy_change_applies_to_next_certificate_and_survives_crash(
    broker: InProcessBroker,
) -> None:
    view = set_policy(broker, leaf_lifetime_s=10 * DAY_S, renew_at=0.25)
    assert view.changed == ("leaf_lifetime_s", "renew_at")
    before = wall_clock_s()
    issued = enroll_host_by_invite(broker, "nas")
    assert before <= issued.not_after - 10 * DAY_S <= wall_clock_s()
    assert issued.renew_at - wall_clock_s() < 0.3 * 10 * DAY_S
    broker.crash()
    assert get_policy(broker).policy == view.policy


def test_no_op_policy_change_adds_no_journal_row(broker: InProcessBroker) -> None:
    before = broker.ledger.head
    view = set_policy(broker, leaf_lifetime_s=30 * DAY_S)
    assert view.changed == ()
    assert broker.ledger.head == before


def test_dry_run_lists_out_of_policy_members_and_changes_nothing(broker: InProcessBroker) -> None:
    enroll_host_by_invite(broker, "nas", "files.home.arpa")
    before = broker.ledger.head
    view = set_policy(broker, dry_run=True, names=("*.internal", "*.local"))
    assert view.changed == ("names",)
    assert view.outside_total == 1
    assert (view.outside[0].host, view.outside[0].names) == ("nas", ("files.home.arpa",))
    assert broker.ledger.head == before
    assert "*.home.arpa" in get_policy(broker).policy.names


def test_out_of_policy_member_cannot_renew_until_policy_allows_it(broker: InProcessBroker) -> None:
    issued = enroll_host_by_invite(broker, "nas", "files.home.arpa")
    set_policy(broker, names=("*.internal", "*.local"))
    assert get_policy(broker).outside_total == 1
    with pytest.raises(NameNotAllowedError) as raised:
        renew_member_certificate(broker, "nas", issued)
    assert raised.value.detail == "not allowed by this mesh's policy: 'files.home.arpa'"
    assert "certmesh ca policy show" in raised.value.hint
    set_policy(broker, names=("*.internal", "*.local", "*.home.arpa"))
    assert renew_member_certificate(broker, "nas", issued).serial != issued.serial


def test_renewal_is_rejected_for_out_of_policy_ip_address(broker: InProcessBroker) -> None:
    issued = enroll_host_by_invite(broker, "nas", source="10.0.0.9")
    assert "10.0.0.9" in get_subject_alt_names(issued)
    set_policy(broker, networks=("127.0.0.0/8",))
    with pytest.raises(NameNotAllowedError, match=r"10\.0\.0\.9"):
        renew_member_certificate(broker, "nas", issued)


def test_host_joining_from_out_of_policy_network_gets_no_ip_san(broker: InProcessBroker) -> None:
    set_policy(broker, networks=("127.0.0.0/8",))
    assert get_subject_alt_names(enroll_host_by_invite(broker, "nas", source="10.0.0.9")) == [
        "nas.home.internal",
        "nas.local",
    ]


def test_dot_local_san_is_omitted_if_the_policy_does_not_allow_it(home: Path) -> None:
    tight = InProcessBroker.create_with_new_mesh(home, policy={"names": ("*.internal",)})
    assert get_subject_alt_names(enroll_host_by_invite(tight, "nas")) == [
        "nas.home.internal",
        "127.0.0.9",
    ]


def test_wildcard_policy_is_enforced_at_invite_and_at_renewal(
    broker: InProcessBroker,
) -> None:
    with pytest.raises(NameNotAllowedError, match="apps"):
        create_invite(broker, "nas", "*.apps.home.arpa")
    set_policy(broker, wildcards=True)
    issued = enroll_host_by_invite(broker, "nas", "*.apps.home.arpa")
    assert "*.apps.home.arpa" in get_subject_alt_names(issued)
    again = renew_member_certificate(broker, "nas", issued)
    assert "*.apps.home.arpa" in get_subject_alt_names(again)
    set_policy(broker, wildcards=False)
    with pytest.raises(NameNotAllowedError, match="apps"):
        renew_member_certificate(broker, "nas", again)


@pytest.mark.parametrize("san", ["*.home.internal", "*.internal", "*.example.com"])
def test_invite_rejects_a_wildcard_that_covers_other_members_or_violates_policy(
    broker: InProcessBroker, san: str
) -> None:
    set_policy(broker, wildcards=True)
    with pytest.raises(NameNotAllowedError):
        create_invite(broker, "nas", san)


@pytest.mark.parametrize("san", ["atlas.home.internal", "atlas.local"])
def test_invite_rejects_san_of_another_member(broker: InProcessBroker, san: str) -> None:
    """Nodes authenticate each other by name, so the holder could impersonate the primary."""
    with pytest.raises(NameNotAllowedError, match="belongs to the host atlas"):
        create_invite(broker, "nas", san)
    enroll_host_by_invite(broker, "pi.home.arpa")
    with pytest.raises(NameNotAllowedError, match=r"pi\.home\.arpa"):
        create_invite(broker, "nas", "pi.home.arpa")
    assert "nas2.home.internal" in get_subject_alt_names(
        enroll_host_by_invite(broker, "nas", "nas2.home.internal")
    )


def test_mesh_creation_rejects_wildcard_san_in_node_settings(home: Path) -> None:
    with pytest.raises(NameNotAllowedError):
        InProcessBroker.create_with_new_mesh(
            home, node={"sans": ("*.apps.home.arpa",)}, policy={"wildcards": True}
        )


def test_policy_exceeding_ca_name_constraints_is_rejected(broker: InProcessBroker) -> None:
    assert "*.home.arpa" in get_policy(broker).permitted_names
    with pytest.raises(PolicyRefusedError) as raised:
        set_policy(broker, names=("*.internal", "*.local", "*.example.com"))
    assert "certmesh ca reissue --domain example.com" in raised.value.hint
    assert "8.0.0.0/8" not in get_policy(broker).permitted_networks
    with pytest.raises(PolicyRefusedError, match=r"8\.0\.0\.0/8"):
        set_policy(broker, networks=("127.0.0.0/8", "8.0.0.0/8"))


def test_policy_that_excludes_primary_is_rejected(broker: InProcessBroker) -> None:
    with pytest.raises(PolicyRefusedError, match="atlas could not renew"):
        set_policy(broker, names=("*.home.arpa",))
    with pytest.raises(PolicyRefusedError, match="atlas could not renew"):
        set_policy(broker, dry_run=True, networks=("192.168.0.0/16",))
    assert count_journal_events(broker, "policy.changed") == 0


def test_policy_change_warns_about_conflicting_node_settings(broker: InProcessBroker) -> None:
    warnings = " / ".join(
        set_policy(broker, dry_run=True, unattended=False, approval=True).warnings
    )
    assert "unattended with a credential slot" in warnings
    assert "denies them all" in warnings
    profile = set_policy(broker, dry_run=True, profile="my-organization")
    assert any("certmesh enrollment close" in text for text in profile.warnings)
    assert set_policy(broker, dry_run=True, leaf_lifetime_s=20 * DAY_S).warnings
    assert get_policy(broker).warnings == ()


@pytest.mark.parametrize("is_open", [False, True])
def test_change_of_profile_neither_changes_nor_questions_enrollment(home: Path, is_open) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(is_open, "ann"), EnrollmentView)
    warnings = set_policy(broker, profile="my-team").warnings
    assert not any("certmesh enrollment" in text for text in warnings)
    assert broker.ledger.mesh().enrollment_open is is_open


def test_just_me_profile_allows_approval_without_operator_name(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    assert get_policy(broker).policy.profile == "just-me"
    set_policy(broker, approval=True)
    request = make_join_request("pi", make_csr("pi"), totp_code=current_totp_code(broker))
    pending = broker.ask(Service.GATEWAY, request, JoinAnswer)
    assert pending.issued is None
    decide = DecideApproval(pending.ticket_id, approve=True, operator="")
    broker.ask(Service.CONSOLE, decide, ApprovalView)
    poll = PollPendingJoinRequest(pending.ticket_id, "ticket")
    assert get_issued_certificate(broker.ask(Service.GATEWAY, poll, JoinAnswer)).serial


def test_my_organization_profile_creates_no_credential_slot(home: Path) -> None:
    org = create_organization_broker(home)
    assert not org.paths.ca_unlock_secret_file.exists()
    assert org.subsystems.authority.keys.state == "locked"


def create_organization_broker(home: Path) -> InProcessBroker:
    """Create a `my-organization` mesh from parameters that also request a credential slot."""
    settings = make_broker_settings()
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    params = create_mesh_params("home", PASSPHRASE, settings=settings)
    params = replace(
        params, policy=replace(params.policy, profile="my-organization", unattended=False)
    )
    creation = create_mesh(settings, paths, params)
    ledger = Ledger.open(paths.ledger, node="atlas")
    return InProcessBroker(paths, settings, creation, build_subsystems(settings, paths, ledger))


def test_operator_required_policy_rejects_request_without_operator(broker: InProcessBroker) -> None:
    set_policy(broker, operator_required=True)
    with pytest.raises(ForbiddenError):
        broker.ask(Service.CONSOLE, SetPolicy(PolicyPatch(wildcards=True), ""), PolicyView)


def test_gateway_and_workers_cannot_set_policy(broker: InProcessBroker) -> None:
    """The access rules restrict `SetPolicy` to the console."""
    for service in (Service.GATEWAY, Service.RENEWAL, Service.APPROVAL):
        with pytest.raises(ForbiddenError):
            broker.ask(service, SetPolicy(PolicyPatch(wildcards=True), "eve"), PolicyView)


@pytest.mark.long
def test_standby_can_read_policy_but_not_change_it(mesh: InProcessMesh) -> None:
    primary, standby = mesh["atlas"], mesh["birch"]
    primary.ask(Service.CONSOLE, SetPolicy(PolicyPatch(wildcards=True), "ann"), PolicyView)
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    assert standby.ask(Service.CONSOLE, GetPolicy(), PolicyView).policy.wildcards is True
    with pytest.raises(NotPrimaryError):
        standby.ask(Service.CONSOLE, SetPolicy(PolicyPatch(wildcards=False), "ann"), PolicyView)


@pytest.mark.long
def test_promoted_standby_uses_replicated_policy(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch", "cedar")
    mesh.nominate_standby("birch")
    patch = PolicyPatch(leaf_lifetime_s=10 * DAY_S, wildcards=True)
    mesh["atlas"].ask(Service.CONSOLE, SetPolicy(patch, "ann"), PolicyView)
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    subsystems = mesh["birch"].broker.subsystems
    assert subsystems.node.require_active_primary_role().policy.leaf_lifetime_s == 10 * DAY_S


@pytest.mark.long
def test_standby_stores_no_credential_if_policy_forbids_unattended_unlock(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("birch", "cedar")
    patch = PolicyPatch(unattended=False)
    mesh["atlas"].ask(Service.CONSOLE, SetPolicy(patch, "ann"), PolicyView)
    mesh.nominate_standby("birch")
    birch = mesh["birch"].broker
    assert birch.settings.standby.unattended is True
    assert birch.subsystems.authority.keys.state == "unlocked"
    assert not birch.paths.ca_unlock_secret_file.exists()
