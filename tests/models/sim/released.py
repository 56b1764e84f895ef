"""The election as release 0.4.0 runs it, for meshes of mixed versions."""

from typing import override

from broker.common.units import Millis
from broker.server.rules.failover_election.attendance import HostAbsenceTracker
from broker.wire.cluster.signed_statements import KeyHolderRoleReport
from broker.wire.ids import Role


class NoAttendance(HostAbsenceTracker):
    """Never learns that a host is away or has stopped."""

    @override
    def record_role_report(
        self, claim: KeyHolderRoleReport, own_role: Role, now_ms: Millis
    ) -> None:
        pass
