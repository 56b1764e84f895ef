"""Rules for granting names to certificate holders, and limits on invite-scoped API tokens.

Such a token may manage only some guests (certificate holders that run no node).
"""

from typing import Any

import pytest

from broker.common.errors import ForbiddenError, NameNotAllowedError
from broker.wire.base import Ack
from broker.wire.certificates.acme import CreateGuestEABCredentials, GuestEABCredentials
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.cluster.mdns_name import build_mdns_service_label
from broker.wire.ids import Service
from broker.wire.journal.facts import GuestCreated
from tests.support.mesh.guest_helpers import (
    allow_wildcards,
    change_guest,
    change_member,
    get_guest,
    sign,
)
from tests.support.mesh.in_process_broker import InProcessBroker

VAULT, WILDCARD, TV = "vault.home.arpa", "*.home.arpa", "tv.home.arpa"
BOT = "token:bot"


@pytest.fixture
def primary(make_mesh: Any) -> InProcessBroker:
    broker: InProcessBroker = make_mesh("cedar")["atlas"].broker
    allow_wildcards(broker)
    return broker


@pytest.mark.parametrize(
    ("of_member", "of_guest"), [(VAULT, WILDCARD), (WILDCARD, VAULT), (VAULT, VAULT)]
)
def test_names_of_a_member_and_a_guest_never_overlap(
    primary: InProcessBroker, of_member: str, of_guest: str
) -> None:
    change_member(primary, "cedar", add=of_member)
    with pytest.raises(NameNotAllowedError, match="host cedar"):
        sign(primary, "proxy", of_guest)
    change_member(primary, "cedar", remove=of_member)
    sign(primary, "proxy", of_guest)
    with pytest.raises(NameNotAllowedError, match="proxy"):
        change_member(primary, "cedar", add=of_member)


def test_guest_wildcard_may_cover_other_guests_and_two_members_may_share_a_san(
    primary: InProcessBroker,
) -> None:
    sign(primary, "tv", TV)
    sign(primary, "proxy", WILDCARD)
    sign(primary, "fax", "fax.home.arpa")
    for host in ("atlas", "cedar"):
        change_member(primary, host, add="www.lab.home.arpa")
    with pytest.raises(NameNotAllowedError, match="proxy"):
        sign(primary, "second", WILDCARD)


def test_overlapping_wildcard_from_an_earlier_release_renews_and_can_be_changed(
    primary: InProcessBroker,
) -> None:
    change_member(primary, "cedar", add=VAULT)
    batch = primary.dispatcher.start_request_batch()
    batch.append(GuestCreated("91", "proxy", (WILDCARD, TV), "server", 86_400), "ann")
    primary.dispatcher.finish(batch, [])
    sign(primary, "proxy")
    change_guest(primary, "proxy", remove=TV)
    change_member(primary, "cedar", remove=VAULT)
    assert get_guest(primary, "proxy").guest.names == (WILDCARD,)


@pytest.mark.parametrize("host", ["atlas", "cedar"])
def test_mdns_name_of_any_possible_primary_is_reserved(primary: InProcessBroker, host: str) -> None:
    mesh_id = primary.subsystems.node.require_active_primary_role().mesh_id
    with pytest.raises(NameNotAllowedError, match="reserved"):
        sign(primary, "tv", f"{build_mdns_service_label(host, mesh_id)}.local")
    sign(primary, "tv", "certmesh-ca-docs.local")


def invite_as_token(broker: InProcessBroker, label: str, *names: str) -> GuestEABCredentials:
    request = CreateGuestEABCredentials(label, names, BOT, own_guests_only=True)
    return broker.ask(Service.CONSOLE, request, GuestEABCredentials)


def test_api_token_with_invite_scope_can_create_guests_and_repeat_its_requests(
    primary: InProcessBroker,
) -> None:
    assert sign(primary, "tv", TV, token=BOT).serial != sign(primary, "tv", token=BOT).serial
    first = invite_as_token(primary, "proxy", WILDCARD)
    sign(primary, "fax", "fax.home.arpa")
    assert invite_as_token(primary, "proxy", WILDCARD).key == first.key


def test_api_token_with_invite_scope_cannot_change_or_impersonate_other_guests(
    primary: InProcessBroker,
) -> None:
    sign(primary, "tv", TV)
    sign(primary, "anna", "anna.home.arpa")
    primary.ask(Service.CONSOLE, RevokeGuest("anna", "left", "ann"), Ack)
    for label, name in (("tv", TV), ("tv", VAULT), ("anna", VAULT), ("proxy", WILDCARD)):
        with pytest.raises(ForbiddenError):
            sign(primary, label, name, token=BOT)
        with pytest.raises(ForbiddenError):
            invite_as_token(primary, label, name)
    view = get_guest(primary, "tv")
    assert (view.guest.names, len(view.certificates)) == ((TV,), 1)


@pytest.mark.parametrize(("names", "below"), [((WILDCARD,), ()), ((), ("home.arpa",))])
def test_api_token_with_invite_scope_cannot_claim_a_name_covered_by_another_guest(
    primary: InProcessBroker, names: tuple[str, ...], below: tuple[str, ...]
) -> None:
    sign(primary, "tv", TV, token=BOT)
    request = CreateGuestEABCredentials("proxy", names, "ann", below)
    primary.ask(Service.CONSOLE, request, GuestEABCredentials)
    with pytest.raises(ForbiddenError, match="proxy"):
        sign(primary, "vault", VAULT, token=BOT)
    with pytest.raises(ForbiddenError, match="proxy"):
        invite_as_token(primary, "tv", VAULT)
    sign(primary, "tv", TV, token=BOT)
    sign(primary, "vault", VAULT)
