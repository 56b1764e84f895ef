"""What the primary advises for a service that has new files and no way to load them."""

import pytest
from msgspec.structs import replace

from broker.wire.certificates.deployments import DetailParts
from tests.support.mesh.deployment_reports import get_status, issue, report
from tests.support.mesh.notification_helpers import mesh_with_notifications


@pytest.mark.long
def test_advice_is_a_restart_or_a_reload_command_and_no_renewal(home):
    with mesh_with_notifications(home, "nas") as mesh:
        parts = DetailParts("the port still serves serial 1f", "restart the service")
        stale = replace(
            issue(mesh),
            state="stale",
            verdict="stale",
            step="probe",
            detail=parts.cause,
            parts=parts,
            needs_restart=True,
        )
        report(mesh, stale)
        (entry,) = (one for one in get_status(mesh["atlas"]).deployments if one.name == "wiki")
        assert (entry.state, entry.command) == ("stale", "certmesh cert edit wiki --reload UNIT")
        assert entry.hint.startswith(parts.hint)
