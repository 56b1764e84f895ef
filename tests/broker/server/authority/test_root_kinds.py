"""A rollover keeps or changes the root's kind, and `ca show` reports what that limits."""

import pytest
from cryptography import x509

from broker.cli.commands.ca import limits
from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import get_name_constraints, list_permitted_subtrees
from broker.common.errors import PolicyRefusedError
from broker.server.rules.pki import cross_sign
from broker.wire.authority.ca import CAInfoView, GetCAInfo
from broker.wire.authority.rollover import RolloverView, StartRollover
from broker.wire.ids import Service
from tests.support.mesh import rollover_steps
from tests.support.mesh.ca_lifetime_helpers import reissue_intermediate, wait_for_deferred_reply
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh

pytestmark = pytest.mark.long


@pytest.fixture
def mesh(home):
    with install_fake_clock() as clock:
        yield RolloverMesh.begin(home, clock)


def show(mesh):
    return mesh.primary().ask(Service.CONSOLE, GetCAInfo(), CAInfoView)


def format_rows(view):
    return "\n".join(f"{label}: {text}" for label, text in limits.iter_root_rows(view))


def start(mesh, **options):
    request = StartRollover(PASSPHRASE.encode(), "ann", **options)
    wait_for_deferred_reply(mesh.primary().broker, request, RolloverView)


def roll_over(mesh, **options):
    start(mesh, **options)
    rollover_steps.wait_until_rollover_can_finish(mesh)
    mesh.finish()
    rollover_steps.wait_until_old_ca_is_retired(mesh)
    return show(mesh)


def get_served_cross_certificate(mesh):
    return x509.load_der_x509_certificate(mesh.issued["atlas"].cross)


def test_private_domain_or_network_needs_no_new_root(mesh):
    before = show(mesh)
    assert "*.lan" not in before.permitted_names
    view = reissue_intermediate(mesh["atlas"], domains=("lan",), networks=("100.64.0.0/10",))
    assert (view.pin, view.root_kind) == (before.pin, "private")
    assert "*.lan" in view.permitted_names
    with pytest.raises(PolicyRefusedError):
        reissue_intermediate(mesh["atlas"], domains=("example.org",))


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({}, "private"),
        ({"constrain_root": True}, "policy"),
        ({"constrain_root": False}, "unlimited"),
    ],
)
def test_rollover_keeps_the_kind(mesh, options, kind):
    assert roll_over(mesh, **options).root_kind == kind
    assert roll_over(mesh).root_kind == kind


def test_contradictory_kinds_start_nothing(mesh):
    with pytest.raises(PolicyRefusedError):
        start(mesh, constrain_root=False, root_kind="private")
    assert mesh.status().phase == "none"


def test_limited_root_and_its_cross_certificate_permit_the_whole_policy(mesh):
    assert "--limit-root" in format_rows(roll_over(mesh, root_kind="unlimited"))
    old = reissue_intermediate(
        mesh["atlas"], domains=("example.org",), networks=("2001:db8:1::/48",)
    )

    view = roll_over(mesh, root_kind="private")

    assert root_limits.list_public(view.root_constraints) == ("example.org", "2001:db8:1::/48")
    cross = get_served_cross_certificate(mesh)
    assert list_permitted_subtrees(cross) == view.root_constraints
    assert cross.extensions.get_extension_for_class(x509.ExtendedKeyUsage)
    assert [root.kind for root in view.earlier_roots] == ["private", "unlimited"]
    assert view.earlier_roots[-1].pin == old.pin
    assert view.unlimited_cross_signers == ()
    assert "example.org, 2001:db8:1::/48; for TLS only" in format_rows(view)
    assert "any website" in format_rows(view)


def test_cross_certificate_below_a_limited_root_has_a_dns_name(mesh):
    domain = roll_over(mesh).domain
    extensions = get_served_cross_certificate(mesh).extensions
    (name,) = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert name.value.endswith(f".{domain}")


def test_root_is_not_called_old_until_it_is_replaced(mesh):
    start(mesh)
    assert show(mesh).earlier_roots == ()
    mesh.abort_rollover()
    assert show(mesh).earlier_roots == ()


def test_cross_certificate_without_limits_is_reported(mesh, monkeypatch):
    """0.7.0 made such a cross-certificate for a constrained root."""
    monkeypatch.setattr(cross_sign, "LIMITS", ())
    view = roll_over(mesh, root_kind="policy")
    assert get_name_constraints(get_served_cross_certificate(mesh)) is None
    assert view.unlimited_cross_signers == (view.earlier_roots[0].name,)
    assert view.earlier_roots[0].name in format_rows(view)
