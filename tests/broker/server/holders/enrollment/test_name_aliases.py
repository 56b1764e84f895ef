"""A host cannot obtain a certificate for an alias of another member's name.

Clients reach a host with a single-label name as `host.domain` and `host.local`. An attacker who
joined under one of those aliases could impersonate that member, even the primary, although no two
members share a host name.
"""

import hashlib
import secrets
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.common.errors import NameNotAllowedError
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.base import Ack
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.hosts.approval import ApprovalView, DecideApproval
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteListView,
    InviteView,
    JoinAnswer,
    ListInvites,
    PollPendingJoinRequest,
)
from broker.wire.hosts.roster import (
    GetMember,
    GetRevocationPropagation,
    LeaveMesh,
    ListMembers,
    MembersView,
    MemberView,
    ReinstateMember,
    RenameMember,
    RevocationAnswer,
    RevokeMember,
)
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """An in-process broker that accepts codes without approval (the most permissive policy)."""
    return InProcessBroker.create_with_new_mesh(home)


def current_totp_code(broker: InProcessBroker, offset_s: int = 0) -> str:
    """Return the TOTP code for the current time plus `offset_s`."""
    totp = TOTP(broker.subsystems.authority.keys.totp_secret, 6, hashes.SHA1(), 30)
    return totp.generate(wall_clock_s() + offset_s).decode()


def create_invite(broker: InProcessBroker, host: str, *sans: str, rejoin: bool = False) -> str:
    """Create an invite and return its secret."""
    secret = secrets.token_urlsafe(16)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    request = CreateInvite(digest, host, sans, 3600, "ann", rejoin)
    broker.ask(Service.CONSOLE, request, InviteView)
    return secret


def send_join_request(broker: InProcessBroker, host: str, **fields: str) -> JoinAnswer:
    """Send a join request as the gateway."""
    request = make_join_request(host, make_csr(host), **fields)
    return broker.ask(Service.GATEWAY, request, JoinAnswer)


def enroll_host_by_invite(broker: InProcessBroker, host: str) -> JoinAnswer:
    """Create an invite for `host` and join with it."""
    return send_join_request(broker, host, invite_secret=create_invite(broker, host))


def rename_member(broker: InProcessBroker, old: str, new: str) -> None:
    """Rename a member as the operator."""
    request = RenameMember(old, new, "ann", dry_run=False)
    broker.ask(Service.CONSOLE, request, MemberView)


@pytest.mark.parametrize("spelling", ["atlas.home.internal", "atlas.local"])
def test_join_under_alias_of_primary_is_rejected(broker: InProcessBroker, spelling: str) -> None:
    with pytest.raises(NameNotAllowedError):
        send_join_request(broker, spelling, totp_code=current_totp_code(broker))


@pytest.mark.parametrize("spelling", ["nas.home.internal", "nas.local"])
def test_invite_or_rename_to_alias_of_another_member_is_rejected(
    broker: InProcessBroker, spelling: str
) -> None:
    enroll_host_by_invite(broker, "nas")
    enroll_host_by_invite(broker, "oak")
    with pytest.raises(NameNotAllowedError):
        create_invite(broker, spelling)
    with pytest.raises(NameNotAllowedError):
        rename_member(broker, "oak", spelling)


def test_alias_is_rejected_even_when_short_name_is_unused(
    broker: InProcessBroker, home: Path
) -> None:
    """A host that later took the short name would find its aliases already certified."""
    enroll_host_by_invite(broker, "oak")
    for spelling in ("pine.home.internal", "pine.local"):
        with pytest.raises(NameNotAllowedError):
            rename_member(broker, "oak", spelling)
    with pytest.raises(NameNotAllowedError):
        InProcessBroker.create_with_new_mesh(home / "other", node={"name": "pine.home.internal"})


@pytest.mark.parametrize("extra", ["files.home.internal", "files.local"])
def test_host_name_whose_alias_is_another_members_san_is_rejected(
    broker: InProcessBroker, extra: str
) -> None:
    send_join_request(broker, "nas", invite_secret=create_invite(broker, "nas", extra))
    enroll_host_by_invite(broker, "oak")
    with pytest.raises(NameNotAllowedError, match="nas"):
        send_join_request(broker, "files", totp_code=current_totp_code(broker))
    with pytest.raises(NameNotAllowedError, match="nas"):
        create_invite(broker, "files")
    with pytest.raises(NameNotAllowedError, match="nas"):
        rename_member(broker, "oak", "files")
    again = create_invite(broker, "nas", extra, rejoin=True)
    assert send_join_request(broker, "nas", invite_secret=again).issued is not None
    rename_member(broker, "nas", "files")


def test_wildcard_san_never_covers_another_member_regardless_of_join_order(
    broker: InProcessBroker,
) -> None:
    patch = SetPolicy(PolicyPatch(wildcards=True), "ann")
    broker.ask(Service.CONSOLE, patch, PolicyView)
    enroll_host_by_invite(broker, "db.home.arpa")
    with pytest.raises(NameNotAllowedError, match=r"db\.home\.arpa"):
        create_invite(broker, "nas", "*.home.arpa")
    send_join_request(broker, "nas", invite_secret=create_invite(broker, "nas", "*.lab.home.arpa"))
    with pytest.raises(NameNotAllowedError, match="nas"):
        send_join_request(broker, "web.lab.home.arpa", totp_code=current_totp_code(broker))
    enroll_host_by_invite(broker, "lab.home.arpa")


def test_join_is_rejected_when_another_member_has_since_taken_a_san_of_the_invite(
    broker: InProcessBroker,
) -> None:
    early = create_invite(broker, "nas", "files.local")
    enroll_host_by_invite(broker, "files")
    with pytest.raises(NameNotAllowedError, match="files"):
        send_join_request(broker, "nas", invite_secret=early)


def test_approved_join_is_rejected_when_name_was_taken_while_pending(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home, approval=True)
    waiting = send_join_request(broker, "files", totp_code=current_totp_code(broker))
    send_join_request(broker, "nas", invite_secret=create_invite(broker, "nas", "files.local"))
    request = DecideApproval(waiting.ticket_id, approve=True, operator="ann")
    broker.ask(Service.CONSOLE, request, ApprovalView)
    with pytest.raises(NameNotAllowedError, match="nas"):
        broker.ask(Service.GATEWAY, PollPendingJoinRequest(waiting.ticket_id, "ticket"), JoinAnswer)


def test_revoking_a_renamed_member_blocks_joins_under_its_new_name(
    broker: InProcessBroker,
) -> None:
    """Whether a name is blocked depends on the member that held it last, not the last to join."""
    enroll_host_by_invite(broker, "elder")
    younger = enroll_host_by_invite(broker, "nas")
    broker.ask(
        Service.GATEWAY,
        LeaveMesh(peer_from_certificate(get_issued_certificate(younger), "nas")),
        Ack,
    )
    rename_member(broker, "elder", "nas")
    broker.ask(Service.CONSOLE, RevokeMember("nas", "stolen", "ann"), RevocationAnswer)
    assert broker.ledger.find_revocation_blocking_host_name("nas") is not None
    assert send_join_request(broker, "nas", totp_code=current_totp_code(broker)).issued is None
    broker.ask(Service.CONSOLE, ReinstateMember("nas", "ann"), Ack)


def test_invite_list_marks_rejoin_invites(broker: InProcessBroker) -> None:
    enroll_host_by_invite(broker, "nas")
    create_invite(broker, "nas", rejoin=True)
    view = broker.ask(Service.CONSOLE, ListInvites(), InviteListView)
    assert [line.rejoin for line in view.invites] == [True, False]


def test_lookup_by_host_name_returns_the_member_that_had_the_name_most_recently(
    broker: InProcessBroker,
) -> None:
    """Otherwise `host revoke --wait` would report on an older revocation."""
    elder = enroll_host_by_invite(broker, "elder")
    younger = enroll_host_by_invite(broker, "nas")
    broker.ask(
        Service.GATEWAY,
        LeaveMesh(peer_from_certificate(get_issued_certificate(younger), "nas")),
        Ack,
    )
    rename_member(broker, "elder", "nas")
    broker.ask(Service.CONSOLE, RevokeMember("nas", "stolen", "ann"), RevocationAnswer)
    reach = broker.ask(Service.CONSOLE, GetRevocationPropagation("nas"), RevocationAnswer)
    shown = broker.ask(Service.CONSOLE, GetMember("nas"), MemberView)
    lines = broker.ask(Service.CONSOLE, ListMembers(), MembersView).members
    assert reach.member_id == shown.member.member_id == elder.member_id
    assert [line.member_id for line in lines if line.host == "nas"] == [elder.member_id]


@pytest.mark.parametrize("way", ["leave", "rejoin"])
def test_member_that_leaves_or_is_replaced_no_longer_counts_as_confirming_the_journal(
    broker: InProcessBroker, way: str
) -> None:
    gone = enroll_host_by_invite(broker, "nas")
    subsystems, now = broker.subsystems, wall_clock_s()
    subsystems.audit.witnesses.record_matching_head(
        gone.member_id, "nas", JournalHeadPosition(1, 1, "00" * 32, "atlas", now), now
    )
    if way == "leave":
        broker.ask(
            Service.GATEWAY,
            LeaveMesh(peer_from_certificate(get_issued_certificate(gone), "nas")),
            Ack,
        )
    else:
        send_join_request(broker, "nas", invite_secret=create_invite(broker, "nas", rejoin=True))
    assert subsystems.audit.witnesses.count_members_with_matching_head(wall_clock_s()) == 0
