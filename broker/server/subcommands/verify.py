"""`python -m broker verify SETTINGS`: check a ledger without starting a broker."""

import sys

import msgspec

from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.server.engine.node.ledger_factory import audit_local_ledger
from broker.wire.cluster.audit import AuditVerificationResult


def run_verify_ledger_command(settings: Settings, paths: Paths) -> int:
    """Print the result as JSON; exit with 1 if the hash chain is broken or unreadable.

    If the ledger is unreadable, the first bad row is 0 and `code` and `hint` give the cause, so
    that an unreachable database is not mistaken for a damaged one.
    """
    error_fields: dict[str, object] = {}
    try:
        chain = audit_local_ledger(settings, paths).chain
        verdict = AuditVerificationResult(
            chain.rows, chain.head_hash.hex(), chain.first_bad, chain.detail
        )
    except MeshError as error:
        verdict = AuditVerificationResult(0, "", 0, error.detail)
        error_fields = error.to_dict()
    output = msgspec.to_builtins(verdict) | error_fields
    sys.stdout.write(msgspec.json.encode(output).decode() + "\n")
    return Exit.OK if verdict.first_bad is None else Exit.FAILED
