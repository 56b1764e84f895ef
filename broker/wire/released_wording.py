"""Read sentences that an older release sends, or that are stored without their parts.

This is the only module that may search or cut text that certmesh wrote, which
`contrib.lint.branches` enforces. The wording here is frozen, because journals and other nodes
already have it. New code passes a code or a field, and comes here only if that is missing.
"""

import re

from broker.common.text import TEXT_LENGTH_MAX
from broker.wire.reasons import Reason

# Errors and hints

_ERRORS = (
    ("conflict", r"^\S+ needs a name", Reason.GUEST_NEEDS_NAME),
    ("not_found", r"\n.*guest grant", Reason.SERVICE_NOT_GRANTED),
    ("not_primary", r"\nuse \S+ \(", Reason.PRIMARY_ELSEWHERE),
)


def infer_reason(code: str, detail: str, hint: str) -> str:
    """Return the reason of an error from a release that sends none, or "" if it is not known."""
    for released_code, pattern, reason in _ERRORS:
        if code == released_code and re.search(pattern, f"{detail}\n{hint}"):
            return reason
    return ""


def strip_hint(detail: str, hint: str) -> str:
    """Return the cause in a report of 0.6.0 or earlier, which has only `cause (hint)`."""
    return detail.replace(f" ({hint})", "") if hint else detail


def strip_source_remedy(detail: str, cause: str, remedy: str) -> str:
    """Return the cause in a report of 0.6.0 or earlier whose only fault is that of its source."""
    return cause if detail == f"{cause}; {remedy}" else detail


def strip_host(hint: str, host: str) -> str:
    """Remove the `on HOST: ` with which another node may have begun a hint."""
    return hint.removeprefix(f"on {host}: ")


_HOST_BEFORE_COMMAND = (
    r"(?:^\s*|[:,.] +|  |\(|\b(?:run|then|or|this) )[Oo]n (?P<host>[^,:]+)[,:]"
    r"|\bthere\b(?! is| are)|\bon (?:the CA|the primary|that|each)\b"
)
_HOST_AFTER_COMMAND = (
    r"(?:(?![,;:.](?:\s|$))[^`()\n])*?[`,]?(?: \w+)? (?:on (?P<host>(?:this )?[\w.-]*\w)|there\b)"
)


def infer_command_host(before: str, after: str) -> str | None:
    """Return the host that a hint of 0.6.0 or earlier names in the prose around a command.

    "" is a host without a name, as in `there`. None means that the prose names no host.
    """
    places = [*re.finditer(_HOST_BEFORE_COMMAND, before), re.match(_HOST_AFTER_COMMAND, after)]
    place = next(filter(None, reversed(places)), None)
    return None if place is None else place["host"] or ""


def ends_with_article(before: str) -> bool:
    """Return whether what follows is a noun, as in 0.6.0's `not a certmesh backup`."""
    return re.search(r"\b(?:a|the) \Z", before) is not None


def quotes_name(refusal: str, name: str) -> bool:
    """Return whether a stored refusal of the CA is about `name`, if it lists no names."""
    return repr(name) in refusal


def includes(stored: str, part: str) -> bool:
    """Return whether a stored or older message already says `part`."""
    return part in stored


# The status of an older broker

_WARNINGS = (
    ("is locked", "ca.locked"),
    ("been silent", "primary.silent"),
    ("no certificate", "certificate.missing"),
)


def infer_warning_code(text: str, restriction: str, *, is_locked: bool) -> str:
    """Recognize the few warnings that callers act on, from a release that sends no codes.

    `restriction` is the node's `powers`, if they are restricted.
    """
    for phrase, code in _WARNINGS:
        if phrase in text and (is_locked or code != "ca.locked"):
            return code
    return "primary.restricted" if restriction and restriction in text else "status.unclassified"


def is_warning_of(text: str, warning: str) -> bool:
    """Return whether a problem of 0.6.0 or earlier is a deployment's warning, perhaps cut short."""
    return text == warning[:TEXT_LENGTH_MAX]


def parse_outage_service(deployment: str) -> str:
    """Return the label in `service LABEL on HOST`, or "" for `SSH on HOST`."""
    found = re.match(r"service (\S+) on ", deployment)
    return found[1] if found else ""


# Probes and reports of 0.6.0 and earlier. Those releases read the same words in ours.

CONNECTION_REFUSED = "refused the connection"
OMITS_STANDBY = "does not resolve to it"
"""How a standby reports that the CA's name lacks its record."""


def is_connection_refused(error: str) -> bool:
    return CONNECTION_REFUSED in error


def omits_standby(gap: str) -> bool:
    return OMITS_STANDBY in gap


def strip_address(error: str, address: str) -> str:
    """Remove the address with which the error of a probe begins."""
    return error.removeprefix(address).strip()


# The evidence of a promotion in the journal

PLANNED_EVIDENCE = "planned switchover"
ASSESSED = "; checked for a gap"
"""Ends the evidence of a restore or a rollback, unless its release recorded no gaps."""
UNWITNESSED = "not confirmed by another host"


def is_planned(evidence: str) -> bool:
    return evidence.startswith(PLANNED_EVIDENCE)


def is_assessed(evidence: str) -> bool:
    return evidence.endswith(ASSESSED)


def is_witnessed(evidence: str) -> bool:
    return UNWITNESSED not in evidence


# The reason of a revocation in the journal

MERGE_REASON_PREFIX = "merge: "
"""Marks a revocation by a merge. The host is not at fault and may be told why."""
NAME_LOST_REASONS = {
    "restored": "the primary {host} was restored from a backup",
    "hostname": "another host called {host} was enrolled before it",
}
"""Why a journal merge gave a host's name to another host, keyed by merge rule."""
NAME_TAKEN_REASON = "another machine is called {host} now"
"""An operator enrolled another host under the same name."""
SERVICE_REMOVED_REASON = "it was removed from {host}"


def is_from_merge(reason: str) -> bool:
    return reason.startswith(MERGE_REASON_PREFIX)


def says_name_is_taken(host: str, text: str) -> bool:
    """Match a stored revocation, or the error of an older release that sends no reason."""
    phrases = (NAME_TAKEN_REASON, *NAME_LOST_REASONS.values())
    return any(phrase.format(host=host) in text for phrase in phrases)


def says_service_was_removed(host: str, reason: str) -> bool:
    return reason == SERVICE_REMOVED_REASON.format(host=host)


# Other stored text

CHANGE_COUNT_MARKER = "; changes before that were not written down: "
RESOLVED = "resolved:"
"""Begins the detail of a recovery that lists the events it ends."""
_CONFLICT_SIDE = re.compile(r"(?:member ([0-9a-f]+) \(.*\), )?by (\S+) in term \d+, row \d+")
_CRL_RESULTS = {
    "has an outdated": "outdated",
    "admits": "admits_revoked",
    "answers": "same_error",
    "refuses": "refuses_valid",
}
_CRL_FAULT = re.compile(rf"(?:(\S+) at )?(\S+:([0-9]{{1,5}})) ({'|'.join(_CRL_RESULTS)})")


def strip_change_count(detail: str) -> str:
    """Remove the count of unjournaled changes from a deployment's detail."""
    return detail.partition(CHANGE_COUNT_MARKER)[0]


def resolves_event(detail: str, event: str) -> bool:
    """Return whether a stored recovery ends `event`. One that lists no events ends any."""
    return event in detail or not detail.startswith(RESOLVED)


def parse_conflict_side(text: str) -> tuple[str, str] | None:
    """Return the node and the member ID, if any, of a conflict's side that is stored as text."""
    found = _CONFLICT_SIDE.search(text)
    return None if found is None else (found[2], found[1] or "")


def parse_crl_fault(text: str) -> tuple[str, str, int, str] | None:
    """Return the name, address, port and result of a CRL test that release 0.4.0 stored."""
    found = _CRL_FAULT.match(text)
    if found is None:
        return None
    name, address, port, phrase = found.groups("")
    return name, address, int(port), _CRL_RESULTS[phrase]
