"""CA expiry notifications are sent a year, a month and a week in advance."""

from pathlib import Path

import pytest

from tests.support.mesh.ca_lifetime_helpers import (
    DAY_S,
    issuing_ca_not_after,
    renew_issuing_ca_certificate,
    restart_with_default_ca_settings,
)
from tests.support.mesh.cross_signing_helpers import (
    cross_sign_with_external_root,
    install_cross_certificates,
)
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.notification_helpers import (
    DAY_MS,
    advance_clock_and_check_alerts,
    list_notifications,
    mesh_with_notifications,
)
from tests.support.pki.external_roots import make_external_root


def ca_expiry_notifications(node: InProcessNode) -> list[tuple[str, str, str]]:
    """Return (severity, summary, hint) of each `ca.expiring` notification."""
    notices = [entry for entry in list_notifications(node) if entry.event == "ca.expiring"]
    return [(entry.severity, entry.summary.partition(",")[0], entry.hint) for entry in notices]


def test_ca_expiry_is_notified_three_times_and_not_after_renewal(
    home: Path,
) -> None:
    with mesh_with_notifications(home, ca={"issuer_lifetime": "730d"}) as mesh:
        atlas, end = mesh["atlas"], issuing_ca_not_after(mesh["atlas"])
        advance_clock_and_check_alerts(mesh, 364 * DAY_MS)
        assert ca_expiry_notifications(atlas) == []
        for days in (300, 200, 20, 10, 5, 3):
            advance_clock_and_check_alerts(
                mesh, end * 1000 - int(days * DAY_MS) - mesh.clock.wall_ns // 1_000_000
            )
        expected = [("warning", "300"), ("warning", "20"), ("error", "5")]
        assert ca_expiry_notifications(atlas) == [
            (severity, f"the CA certificate expires in {left} days", "certmesh ca renew")
            for severity, left in expected
        ]
        restart_with_default_ca_settings(mesh)
        renew_issuing_ca_certificate(atlas)
        advance_clock_and_check_alerts(mesh, 60 * DAY_MS)
        assert len(ca_expiry_notifications(atlas)) == len(expected)
        assert issuing_ca_not_after(atlas) > end + 5 * 365 * DAY_S


@pytest.mark.long
def test_expiring_cross_signature_is_notified(home: Path, tmp_path: Path) -> None:
    old = make_external_root(tmp_path, "RSA, any length")
    with mesh_with_notifications(home) as mesh:
        atlas = mesh["atlas"]
        install_cross_certificates(
            atlas.broker, cross_sign_with_external_root(atlas.broker, old), old
        )
        advance_clock_and_check_alerts(mesh, 500 * DAY_MS)
        assert "root.expiring" not in [entry.event for entry in list_notifications(atlas)]
        advance_clock_and_check_alerts(mesh, 100 * DAY_MS)
        (notice,) = [entry for entry in list_notifications(atlas) if entry.event == "root.expiring"]
        assert notice.summary.startswith("the cross-signature by the external root expires")
        assert notice.hint == "certmesh ca export"
