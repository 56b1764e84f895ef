"""The primary refuses a new person who resembles another, and keeps stored look-alikes apart."""

import hashlib

import pytest

from broker.common.errors import ConflictError, MalformedMessageError, NotFoundError
from broker.wire.base import Reply
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.hosts.enrollment import CreateInvite
from broker.wire.ids import Service
from broker.wire.people.access import ListOwners, OwnersView, SetOwner
from broker.wire.people.dashboard import GrantDashboardAccess
from broker.wire.people.ssh import SignSSHUserKey
from broker.wire.people.tokens import CreateToken
from tests.support.login import helpers as login
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.site_lists import add_site, allow, end_person, find_user, make_device
from tests.support.mesh.ssh_helpers import make_ssh_public_key
from tests.support.mesh.stored_people import make_stored_person

COMPOSED = "Renée Dubois"
DECOMPOSED = "Rene\u0301e Dubois"
DIGEST = hashlib.sha256(b"secret").hexdigest()
ROUTES = {
    "device": lambda node, person: make_device(node, "new", person),
    "assign": lambda node, person: ask(node, SetOwner(None, "spare", person, "op")),
    "token": lambda node, person: ask(node, CreateToken(DIGEST, "ci", ("read",), 0, "op", person)),
    "ssh": lambda node, person: ask(
        node, SignSSHUserKey("new", make_ssh_public_key(), ("admins",), 86_400, "op", person)
    ),
    "grant": lambda node, person: ask(
        node, GrantDashboardAccess("new", ("read",), make_csr("new"), operator="op", owner=person)
    ),
    "invite": lambda node, person: invite(node, "new", person),
    "reusable": lambda node, person: invite(node, "new-*", person, uses=2),
}


@pytest.fixture
def mesh(make_mesh):
    return make_mesh()


@pytest.fixture
def atlas(mesh):
    make_device(mesh["atlas"], "spare")
    return mesh["atlas"]


def ask(node, request):
    return node.ask(Service.CONSOLE, request, Reply)


def invite(node, host, person, **options):
    ask(
        node,
        CreateInvite(
            host=host,
            sans=(),
            ttl_s=0,
            rejoin=False,
            secret_hash=DIGEST,
            operator="op",
            person=person,
            **options,
        ),
    )


def list_display_names(node):
    return node.ask(Service.CONSOLE, ListOwners(), OwnersView).display_names


@pytest.mark.parametrize("route", ROUTES)
def test_bad_name_is_refused_before_anything_is_made(atlas, route):
    make_device(atlas, "pixel", COMPOSED)
    before = ask(atlas, ListOwners())
    for name in (DECOMPOSED, "renée  dubois"):
        with pytest.raises(ConflictError, match=COMPOSED):
            ROUTES[route](atlas, name)
    for name in ("é" * 41, "an\u200cna"):
        with pytest.raises(MalformedMessageError):
            ROUTES[route](atlas, name)
    assert ask(atlas, ListOwners()) == before
    assert atlas.broker.ledger.list_stored_people() == [COMPOSED.lower()]
    ROUTES[route](atlas, COMPOSED.lower())


@pytest.mark.parametrize("route", ROUTES)
def test_new_person_is_shown_as_typed_and_has_the_name(atlas, route):
    ROUTES[route](atlas, f" {COMPOSED}")
    assert list_display_names(atlas) == {COMPOSED.lower(): COMPOSED}
    with pytest.raises(ConflictError):
        make_device(atlas, "pixel", DECOMPOSED)


def test_name_is_free_once_access_has_ended(atlas):
    make_device(atlas, "pixel", COMPOSED)
    end_person(atlas, COMPOSED)
    make_device(atlas, "iphone", DECOMPOSED)
    assert list_display_names(atlas)[DECOMPOSED.lower()] == DECOMPOSED


def test_first_sign_in_of_a_look_alike_is_refused(atlas):
    login.enable(atlas)
    twin = "\uff41" + login.ALICE[1:]
    make_device(atlas, "pixel", twin)
    with pytest.raises(ConflictError):
        login.sign_in_for_tls(atlas)
    end_person(atlas, twin)
    login.sign_in_for_tls(atlas)


def test_allow_brings_back_neither_a_look_alike_nor_an_ended_person(mesh, atlas):
    add_site(mesh, "atlas", "photos")
    make_device(atlas, "pixel", COMPOSED)
    ask(atlas, RevokeGuest("pixel", "", "op"))
    make_device(atlas, "iphone", DECOMPOSED)
    with pytest.raises(ConflictError):
        allow(atlas, COMPOSED, "photos")
    end_person(atlas, DECOMPOSED)
    with pytest.raises(NotFoundError):
        allow(atlas, DECOMPOSED, "photos")


def test_stored_look_alikes_keep_their_own_access(mesh, atlas):
    one = make_device(atlas, "pixel", COMPOSED)
    other = make_stored_person(atlas, "iphone", DECOMPOSED.lower())
    add_site(mesh, "atlas", "photos", COMPOSED)
    mesh.run(2_000)
    assert find_user(atlas, "photos", one) == "ren%C3%A9e%20dubois"
    assert find_user(atlas, "photos", other) is None
    assert "combining acute" in list_display_names(atlas)[DECOMPOSED.lower()]
    make_device(atlas, "ipad", DECOMPOSED)
    ended = end_person(atlas, COMPOSED)
    assert {entry.name for entry in ended.similar} == {"iphone", "ipad"}
    devices = atlas.broker.ledger.list_owned_client_devices()
    assert [device.label for device in devices] == ["ipad", "iphone"]


def test_look_alikes_with_the_same_characters_are_spelled_out(atlas):
    make_stored_person(atlas, "pixel", "a  b c")
    make_stored_person(atlas, "iphone", "a b  c")
    assert len({" ".join(name.split()) for name in list_display_names(atlas).values()}) == 2


@pytest.mark.long
def test_spelling_survives_a_failover(make_mesh):
    mesh = make_mesh("birch", "cedar")
    mesh.nominate_standby("birch")
    make_device(mesh["atlas"], "pixel", COMPOSED)
    mesh.run(5_000)
    stop_primary_and_await_failover(mesh)
    with pytest.raises(ConflictError, match=COMPOSED):
        make_device(mesh["birch"], "iphone", DECOMPOSED)


def test_nobody_is_suggested_for_an_exact_name(atlas):
    make_device(atlas, "pixel", "René")
    make_device(atlas, "iphone", "Rene")
    ended = end_person(atlas, "Rene")
    assert (ended.suggested, ended.similar, ended.needs_attention) == ((), (), False)
