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
    """Encode an audit entry as one line of an export, which has only what can be verified."""
    fields = msgspec.structs.asdict(line)
    del fields["about"], fields["merged_fields"]
    return msgspec.json.encode(fields | {"schema": SCHEMA, "time": format_rfc3339(line.at)}) + b"\n"
