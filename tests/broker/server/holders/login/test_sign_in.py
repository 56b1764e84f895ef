"""What the broker makes of verified claims: labels, roles, blocks and the list of people."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_ssh_public_identity
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import ConflictError, ForbiddenError, NameNotAllowedError, NotFoundError
from broker.server.holders.login import sign_in as sign_in_handler
from broker.server.rules.policy.names import validate_joining_host_name
from broker.wire.certificates.guests import GuestsView, ListGuests
from broker.wire.certificates.inventory import CertificateRevocation, RevokeCertificate
from broker.wire.ids import Service
from broker.wire.people import login as wire
from broker.wire.people.ssh_trust import UNCHECKED, AllowedRole, SSHHostReport
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.login.helpers import (
    ALICE,
    BOB,
    block,
    enable,
    list_people,
    make_ssh_request,
    sign_in,
    sign_in_for_tls,
    unblock,
)
from tests.support.mesh.failover_helpers import MakeMesh, get_ca_certificates_and_crls
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.ssh_helpers import (
    get_trust,
    is_refused,
    make_ssh_public_key,
    report_ssh,
    revoke_user,
    sign_user,
)
from tests.support.revocation.cluster import list_serials


@pytest.fixture
def atlas(make_mesh: MakeMesh) -> InProcessNode:
    node = make_mesh()["atlas"]
    enable(node, users=(wire.RoleRule("Bob@Example.org", "ci"),))
    return node


def read_identity(certificate: str) -> tuple[str, list[bytes]]:
    parsed = load_ssh_public_identity(certificate.encode())
    return parsed.key_id.decode(), parsed.valid_principals


def test_ca_chooses_names_roles_and_lifetime(atlas: InProcessNode) -> None:
    assert read_identity(sign_in(atlas, "BOB@example.org")) == (f"login:{BOB}", [b"admins", b"ci"])
    leaf = sign_in_for_tls(atlas)  # its CSR asks for the names of the primary
    assert leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value == ALICE
    usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usages) == [x509.ExtendedKeyUsageOID.CLIENT_AUTH]
    assert "atlas" not in str(leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName))
    assert leaf.not_valid_after_utc.timestamp() == wall_clock_s() + 16 * 3_600


def test_refusals_name_their_cause_and_write_nothing(atlas: InProcessNode) -> None:
    head = atlas.broker.ledger.head
    for name, changes, cause in (
        (ALICE, {"groups": None}, "no 'groups' claim"),
        (ALICE, {"groups": ("/ops",)}, r"your groups \('/ops'\)"),
        (ALICE, {"groups": tuple(f"{n:036}" for n in range(200))}, "188 more"),
        (BOB, {"groups": (), "email": ""}, "no 'email' claim"),
        (BOB, {"groups": (), "email_verified": False}, "'email_verified'"),
        (ALICE, {"issued_at": wall_clock_s() - 601}, "clock.* ago"),
        (ALICE, {"issued_at": wall_clock_s() + 61}, "clock.* in the future"),
        (ALICE, {"client_id": "wiki"}, "reconfigured"),
    ):
        with pytest.raises(ForbiddenError, match=cause):
            sign_in(atlas, name, **changes)
    assert atlas.broker.ledger.head == head


def test_token_works_once_but_a_retry_gets_the_same_certificate(atlas: InProcessNode) -> None:
    request = make_ssh_request()
    first = atlas.ask(Service.ACME, request, wire.SignedIn)
    atlas.restart()
    assert atlas.ask(Service.ACME, request, wire.SignedIn) == first
    with pytest.raises(ForbiddenError, check=has_reason(Reason.LOGIN_TOKEN_REUSED)):
        atlas.ask(Service.ACME, replace(request, key=make_ssh_request().key), wire.SignedIn)


def test_label_belongs_to_the_account_that_signed_in_first(atlas: InProcessNode) -> None:
    old = sign_in(atlas)
    sign_in(atlas, BOB)
    assert read_identity(sign_in(atlas, email="new@example.org"))[0] == f"login:{ALICE}"
    for subject in ("impostor", "bob"):
        with pytest.raises(ForbiddenError, match="another account"):
            sign_in(atlas, subject=subject)
    with pytest.raises(ConflictError):
        unblock(atlas, new_account=True)
    assert block(atlas, "New@example.org").label == ALICE
    with pytest.raises(ForbiddenError):
        unblock(atlas, new_account=True, by_token_or_session=True)
    unblock(atlas, new_account=True)
    new = sign_in(atlas, subject="successor")
    assert [is_refused(get_trust(atlas).users, line) for line in (old, new)] == [True, False]
    with pytest.raises(ForbiddenError, match="another account"):
        sign_in(atlas)


def test_person_cannot_get_the_name_of_a_member_or_guest(atlas: InProcessNode) -> None:
    for subject, email in (("atlas", "atlas"), ("a@b.org", ""), ("k", "\N{KELVIN SIGN}@b.org")):
        leaf = sign_in_for_tls(atlas, subject=subject, email=email)
        label = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
        assert (label[:4], "@" in label) == ("sub_", False)
    for label in ("sub_atlas", ALICE):
        with pytest.raises(NameNotAllowedError):
            validate_joining_host_name(label, "home.internal")
    assert atlas.ask(Service.CONSOLE, ListGuests(), GuestsView).total == 0


def test_person_is_separate_from_an_ssh_label_of_the_same_name(atlas: InProcessNode) -> None:
    emergency = sign_user(atlas, ALICE, make_ssh_public_key(), "rescue").certificate
    daily = sign_in(atlas)
    assert read_identity(daily) == (f"login:{ALICE}", [b"admins"])
    assert block(atlas).has_ssh_keys
    assert [is_refused(get_trust(atlas).users, line) for line in (daily, emergency)] == [
        True,
        False,
    ]


@pytest.mark.parametrize("has_key", [False, True])
def test_ssh_revoke_also_blocks_the_person(atlas: InProcessNode, *, has_key: bool) -> None:
    lines = [sign_in(atlas)]
    if has_key:
        lines.append(sign_user(atlas, ALICE, make_ssh_public_key()).certificate)
    assert revoke_user(atlas, ALICE).blocked == ALICE
    assert all(is_refused(get_trust(atlas).users, line) for line in lines)
    with pytest.raises(ForbiddenError, match="blocked"):
        sign_in(atlas)


def test_block_revokes_everything_and_unblock_restores_nothing(make_mesh: MakeMesh) -> None:
    mesh = make_mesh()
    enable(atlas := mesh["atlas"])
    old, leaf, bob = sign_in(atlas), sign_in_for_tls(atlas), sign_in(atlas, BOB)
    assert block(atlas, dry_run=True).revoked == 2
    assert [(one.changed, one.revoked) for one in (block(atlas), block(atlas))] == [
        (True, 2),
        (False, 0),
    ]
    with pytest.raises(ForbiddenError, match="blocked"):
        sign_in(atlas, email="other@example.org")
    assert [unblock(atlas).changed, unblock(atlas).changed] == [True, False]
    new, users = sign_in(atlas), get_trust(atlas).users
    for krl in (replace(users, ranges=()), replace(users, serials=())):  # old and new hosts
        assert [is_refused(krl, line) for line in (old, new, bob)] == [True, False, False]
    mesh.run(2_000)
    crl = get_ca_certificates_and_crls(mesh, "atlas").crl
    assert f"{leaf.serial_number:x}" in list_serials(crl)
    assert block(atlas).revoked == 1
    assert is_refused(replace(get_trust(atlas).users, serials=()), new)


def test_unknown_person_is_blocked_only_with_force(atlas: InProcessNode) -> None:
    for name, force in ((ALICE, False), ("atlas", True)):
        with pytest.raises(NotFoundError):
            block(atlas, name, force=force)
    assert block(atlas, force=True).changed
    with pytest.raises(ForbiddenError, match="blocked"):
        sign_in(atlas)


@pytest.mark.parametrize("name", ["Alice@example.org", "Ali"])
def test_block_finds_a_person_by_an_unverified_name(atlas: InProcessNode, name: str) -> None:
    line, other = (
        sign_in(atlas, email_verified=False, username="ALI"),
        sign_in(atlas, "malice@example.org"),
    )
    person = list_people(atlas).people[1]
    assert (person.email, person.unverified_email, person.username) == ("", ALICE, "ali")
    answer = block(atlas, name)
    assert (answer.accounts, answer.revoked) == (("sub_alice",), 1)
    assert [is_refused(get_trust(atlas).users, one) for one in (line, other)] == [True, False]
    with pytest.raises(ForbiddenError, match="blocked"):
        sign_in(atlas, email="changed@example.org")


def test_unverified_address_neither_shields_its_owner_nor_unblocks(atlas: InProcessNode) -> None:
    sign_in(atlas, subject="other", email_verified=False)
    assert block(atlas).accounts == ("sub_other",)
    for claims in ({}, {"email_verified": False}, {"email": "", "username": ALICE}):
        with pytest.raises(ForbiddenError, match="blocked"):
            sign_in(atlas, **claims)
    assert unblock(atlas).still_blocked == ("sub_other",)
    sign_in(atlas)
    with pytest.raises(ForbiddenError, match="blocked"):
        sign_in(atlas, subject="other", email_verified=False)
    assert block(atlas).accounts == (ALICE, "sub_other")


def test_ssh_revoke_finds_an_unverified_address(atlas: InProcessNode) -> None:
    line = sign_in(atlas, email_verified=False)
    revoke_user(atlas, ALICE)
    assert is_refused(get_trust(atlas).users, line)


def test_single_certificates_can_be_revoked_by_serial(atlas: InProcessNode) -> None:
    lost, kept, leaf = sign_in(atlas), sign_in(atlas), sign_in_for_tls(atlas)
    for serial in (load_ssh_public_identity(lost.encode()).serial, leaf.serial_number):
        request = RevokeCertificate(f"{serial:x}", "lost", "ann")
        entry = atlas.ask(Service.CONSOLE, request, CertificateRevocation).certificate
        assert (entry.holder, entry.state) == (ALICE, "revoked")
    assert [is_refused(get_trust(atlas).users, line) for line in (lost, kept)] == [True, False]


def test_valid_certificates_of_one_person_are_limited(
    atlas: InProcessNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sign_in_handler, "VALID_MAX", 1)
    sign_in(atlas)
    with pytest.raises(ConflictError):
        sign_in_for_tls(atlas)
    block(atlas)
    unblock(atlas)
    sign_in(atlas)


def test_list_shows_only_access_that_hosts_report(atlas: InProcessNode) -> None:
    sign_in(atlas)
    sign_user(atlas, "rescue", make_ssh_public_key())
    pins = (atlas.broker.ledger.mesh().pin,)
    report = SSHHostReport(
        "served", trusts=pins, accepts_users=True, allow=(AllowedRole("root", "admins"),)
    )
    for changes, access, unreported in (
        ({}, (wire.RoleAccess("admins", "root", ("atlas",), 1),), ()),
        ({"allow": None}, (), ("atlas",)),
        ({"uses_user_ca": "no"}, (), ()),
        ({"trusts": ("aa",)}, (), ()),
    ):
        report_ssh(atlas, replace(report, **changes))
        view = list_people(atlas)
        assert (view.access, view.unreported) == (access, unreported)
    report_ssh(atlas, None)
    assert list_people(atlas).unreported == ()
    report_ssh(atlas, UNCHECKED)
    assert list_people(atlas).unreported == ("atlas",)
    assert [(one.label, one.state, one.roles) for one in view.people] == [
        (ALICE, "signed-in", ("admins",)),
        ("rescue", "key", ("admins",)),
    ]


def test_address_that_cannot_be_a_label_is_blocked_in_advance(atlas: InProcessNode) -> None:
    assert block(atlas, "D'Arcy@example.org", force=True).changed
    assert not block(atlas, "d'arcy@example.org").changed
    with pytest.raises(ForbiddenError, match="blocked"):
        sign_in(atlas, "d'arcy@example.org")
    sign_in(atlas, "d+arcy@example.org")
    unblock(atlas, "d'arcy@example.org")
    sign_in(atlas, "d'arcy@example.org")
