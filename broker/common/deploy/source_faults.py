"""The causes for which a source gives its service no new certificate, each with its remedy.

Code that reads a source raises `FileRejectedError`, whose hint becomes the remedy, or
`SourceRefusedError` to name the cause too.
"""

import shlex
from typing import Literal

from broker.common.deploy.messages import DeployResult, MovedSource, Source
from broker.common.display.formatting import format_rfc3339
from broker.common.errors import FileRejectedError
from broker.common.text import TEXT_LENGTH_MAX, abbreviate_list, replace_unprintable, truncate
from broker.common.units import DAY_S, compute_overdue_notice_s
from broker.wire.certificates.deployments import SourceFault

NOTICE_S_MAX = 21 * DAY_S
"""Many programs renew 30 days before the expiry, however long the certificate lasts."""
SHORT_LIFETIME_S = 10 * DAY_S
RENEW_ADVICE = "look in that program's log, and have it renew the certificate"

Cause = Literal[
    "unreadable",
    "missing",
    "slow",
    "unsafe_link",
    "key_mismatch",
    "untrusted",
    "expired",
    "names_missing",
    "older",
    "overdue",
    "moved",
]


class SourceRefusedError(FileRejectedError):
    """A source's files are not acceptable, for a known cause."""

    def __init__(self, cause: Cause, detail: str, *, hint: str) -> None:
        super().__init__(detail, hint=hint)
        self.cause: Cause = cause


def build(cause: Cause, reason: str, advice: str, command: str = "") -> SourceFault:
    """Return a fault that fits into a report. A command is left out rather than cut short."""
    if len(command) > TEXT_LENGTH_MAX or not command.isprintable():
        command = "certmesh cert edit SERVICE --from PATH"
    return SourceFault(cause, _clean(reason), _clean(advice), command)


def describe_error(error: FileRejectedError) -> SourceFault:
    cause = error.cause if isinstance(error, SourceRefusedError) else "unreadable"
    return build(cause, error.detail, error.hint or "restore that file, or have it written again")


def describe_missing_names(label: str, source: Source, names: list[str]) -> SourceFault:
    reason = f"{source.certificate} lacks {abbreviate_list(names)}"
    advice = "get a certificate with every name, or if that is intended"
    return build("names_missing", reason, advice, format_edit(label, source))


def compute_overdue_time(not_before: int, not_after: int) -> int:
    """Allow for a CA that schedules renewals late (RFC 9773), unless that leaves only hours."""
    lifetime_s = not_after - not_before
    if lifetime_s < SHORT_LIFETIME_S:
        return not_after - compute_overdue_notice_s(lifetime_s)
    return not_after - min(NOTICE_S_MAX, lifetime_s // 8)


def describe_overdue(source: Source, not_after: int) -> SourceFault:
    day = format_rfc3339(not_after)[:10]
    reason = f"{source.certificate} expires on {day}, and its program should have renewed it by now"
    return build("overdue", reason, RENEW_ADVICE)


def describe_move(label: str, source: Source, moved: MovedSource) -> SourceFault:
    reason = f"its program now renews {moved.source.certificate} instead of {source.certificate}"
    if moved.lacks:
        reason += f", without {abbreviate_list(moved.lacks)}"
    return build("moved", reason, "to follow it", format_edit(label, moved.source))


def format_edit(label: str, source: Source) -> str:
    """Return the command that makes a service take whatever `source` has now."""
    return shlex.join(("certmesh", "cert", "edit", label, *source.options))


def refuse(fault: SourceFault) -> DeployResult:
    """Return the answer to a `fetch` that has this fault."""
    return DeployResult("issue", truncate(fault.text, TEXT_LENGTH_MAX), fault=fault)


def _clean(text: str) -> str:
    return truncate(replace_unprintable(text), TEXT_LENGTH_MAX)
