"""The election as release 0.4.0 runs it, for meshes of mixed versions."""

from typing_extensions import override

from broker.common.units import Millis
from broker.server.rules.failover_election.attendance import Attendance
from broker.wire.ids import Role
from broker.wire.signed_statements import KeyHolderRoleReport


class NoAttendance(Attendance):
    """Never learns that a host is away or has stopped."""

    @override
    def record_role_report(
        self, claim: KeyHolderRoleReport, own_role: Role, now_ms: Millis
    ) -> None:
        pass
