"""Check the journal's hash chain by running `python -m broker verify`."""

from collections.abc import Iterator

import msgspec

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.subprocesses import run_python_module_in_subprocess
from broker.common import path_checks
from broker.common.errors import ErrorCode
from broker.common.sentences import Command, Sentence
from broker.wire.cluster.audit import AuditVerificationResult
from broker.wire.processes.helper_error import HelperProcessErrorOutput

NAME = "ledger"
HINT = Sentence(
    t"run {Command('certmesh down')}, then restore a backup (see docs/guides/recover.md)"
)


def check_ledger_hash_chain(node: DoctorContext) -> Iterator[Finding]:
    """Verify the ledger. This is safe while the broker is running."""
    if node.membership is None:
        yield Finding(NAME, "skip", "this host is not a member of any mesh")
    elif node.settings_error is not None:
        yield Finding(NAME, "skip", "fix the settings first")
    elif _has_never_started(node):
        yield Finding(NAME, "skip", "the node creates its ledger when it first starts")
    else:
        result = run_python_module_in_subprocess(
            "broker",
            node.paths,
            "verify",
            str(node.paths.settings),
            progress_text="verifying the journal",
        )
        yield evaluate_verifier_output(result.output, result.status)


def _has_never_started(node: DoctorContext) -> bool:
    """Return whether this is a member that has only joined. `init` creates the ledger itself."""
    paths = node.paths
    return not (
        node.settings.broker.database
        or path_checks.exists(paths.ledger)
        or path_checks.exists(paths.authority)
    )


def evaluate_verifier_output(output: bytes, status: int) -> Finding:
    """Convert the verifier's output and exit status to a finding."""
    try:
        verdict = msgspec.json.decode(output, type=AuditVerificationResult)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return Finding(NAME, "fail", f"the verifier exited with status {status}", "see log/")
    if verdict.first_bad == 0 and (error := _parse_ledger_read_error(output)) is not None:
        return Finding(NAME, "fail", error.detail, error.marked_hint)
    if verdict.first_bad is not None:
        location = f"row {verdict.first_bad}: " if verdict.first_bad else ""
        return Finding(NAME, "fail", f"{location}{verdict.detail}", HINT)
    return Finding(NAME, "ok", f"{verdict.rows} rows, hash chain verified")


def _parse_ledger_read_error(output: bytes) -> HelperProcessErrorOutput | None:
    """Return the error that prevented reading the ledger, or None if the ledger is corrupt."""
    try:
        error = msgspec.json.decode(output, type=HelperProcessErrorOutput)
    except msgspec.MsgspecError:
        return None
    return None if error.code == ErrorCode.LEDGER_DAMAGED else error
