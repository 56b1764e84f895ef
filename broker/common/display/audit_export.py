"""The audit export format: one JSON object per line, each verifiable on its own."""

import msgspec

from broker.common.display.formatting import format_rfc3339
from broker.wire.cluster.audit import AuditLogEntry

SCHEMA = "certmesh.audit-row/1"


class ExportedAuditEntry(AuditLogEntry, frozen=True):
    """An exported audit entry. `time` is `at` in RFC 3339 format."""

    schema: str = SCHEMA
    time: str = ""


def encode_export_line(line: AuditLogEntry) -> bytes:
    """Encode an audit entry as one line of an export."""
    fields = {name: getattr(line, name) for name in AuditLogEntry.__struct_fields__}
    return msgspec.json.encode(ExportedAuditEntry(**fields, time=format_rfc3339(line.at))) + b"\n"
