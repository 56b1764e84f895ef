"""What each problem code means for the operator: how severe it is, and whether it alerts.

Every `ProblemCode` is either in `RULES` or in `COMMAND_WARNINGS`, which a test enforces.
"""

import shlex
from collections.abc import Mapping
from typing import Literal, NamedTuple

from broker.common.units import DAY_S, HOUR_S
from broker.wire.notifications import NoticeEvent, Severity
from broker.wire.problems import Action
from broker.wire.problems import ProblemCode as Code

Scope = Literal["mesh", "holders", "node", "local"]
"""Who finds a problem, and who else learns of it.

- `mesh`: The primary finds it, passes it to the standbys, and alerts.
- `holders`: Each key holder finds it in its own copy of the data. The primary alerts.
- `node`: It concerns one node. Key holders pass theirs to each other, and the primary alerts.
- `local`: It is not passed on. The node itself alerts, because no primary may be able to.
"""

ROUTINE_S = 600
"""A reboot or the setup of a service takes less than this. `health.grace` overrides it."""


class After(NamedTuple):
    """Send `problem.raised` once the problem has lasted `delay_s`, and `problem.resolved` later.

    Attributes:
        group: Codes in one group are stages of one fault, and share an alert.
        unless: Its usual causes, which have their own alerts. It waits while one is listed.
        per_subject: Whether each subject gets its own alert.
        same_subject: Whether a cause counts only if it is about the same subject.
    """

    delay_s: int = ROUTINE_S
    group: str = ""
    unless: tuple[Code, ...] = ()
    per_subject: bool = True
    same_subject: bool = False


class Covered(NamedTuple):
    """Send no alert, because the primary sends `event` for the cause."""

    event: NoticeEvent


class Never(NamedTuple):
    """Send no alert."""

    reason: str


class Rule(NamedTuple):
    """How to treat one code.

    `alert` can name an event. The finding then carries a `Notice` for it, or for a related
    event that names the cause better. `command` is the usual remedy, and may contain `{subject}`.
    `on_subject` says that it must run on the host that the problem is about.
    """

    severity: Severity
    scope: Scope
    alert: After | Covered | Never | NoticeEvent
    command: str
    on_subject: bool = False

    def build_action(self, subject: str) -> Action:
        subject = subject or "HOST"
        command = self.command.format(subject=shlex.quote(subject))
        return Action(command, subject if self.on_subject else "")


_BACKUP = After(HOUR_S, "backup")
_PROCESS = After(group="process")
_NO_PRIMARY = After(group="primary", unless=(Code.CA_LOCKED, Code.NODE_REMOVED), per_subject=False)
_RESTORE = After(group="restore")
_NOT_ENFORCED = After(unless=(Code.MEMBER_OFFLINE, Code.SSH_HOST_SETUP), same_subject=True)
_RENEWAL_FAULTS = (
    Code.CA_EXPIRED,
    Code.CA_LOCKED,
    Code.CERTIFICATE_EXPIRED,
    Code.CERTIFICATE_NOT_DEPLOYED,
    Code.CERTIFICATE_RENEWAL_FAILING,
    Code.MEMBER_EXPIRED,
    Code.MEMBER_NOT_DEPLOYED,
    Code.MEMBER_OFFLINE,
    Code.MEMBER_RENEWAL_FAILING,
    Code.MEMBER_RENEWAL_OVERDUE,
    Code.SERVICE_EXPIRED,
    Code.SERVICE_FAILED,
    Code.SERVICE_STALE,
    Code.SSH_HOST_SETUP,
)
_PEER_FAULTS = (
    Code.PRIMARY_SILENT,
    Code.PRIMARY_UNREACHABLE,
    Code.STANDBY_NOT_READY,
    Code.STANDBY_SILENT,
)
_WORKER_ERROR = After(HOUR_S, "process", (*_RENEWAL_FAULTS, *_PEER_FAULTS, Code.LEDGER_UNWRITABLE))
_OVER_BUDGET = After(DAY_S, unless=_RENEWAL_FAULTS, per_subject=False)

RULES: Mapping[str, Rule] = {
    Code.APPROVAL_PENDING: Rule("info", "holders", "approval.pending", "certmesh approval list"),
    Code.AUDIT_WITNESS_MISMATCH: Rule(
        "error", "mesh", After(per_subject=False), "certmesh audit verify"
    ),
    Code.BACKUP_COPY_FAILED: Rule("warning", "mesh", After(HOUR_S), "certmesh backup copies"),
    Code.BACKUP_FAILED: Rule("warning", "node", _BACKUP, "certmesh backup create"),
    Code.BACKUP_LACKS_ACTIVE_CA: Rule("warning", "node", _BACKUP, "certmesh backup create"),
    Code.BACKUP_OVERDUE: Rule("warning", "node", _BACKUP, "certmesh backup create"),
    Code.BUNDLE_LIST_FILLING: Rule("warning", "mesh", After(), "certmesh cert list --all"),
    Code.BUNDLE_LIST_INCOMPLETE: Rule("error", "mesh", After(), "certmesh cert list --all"),
    Code.BUNDLE_NEEDS_BACKUP: Rule("warning", "mesh", After(), "certmesh backup create"),
    Code.BUNDLE_TOO_LARGE: Rule("warning", "mesh", After(), "certmesh backup create"),
    Code.CA_CREDENTIAL_UNUSABLE: Rule("warning", "node", After(), "certmesh doctor"),
    Code.CA_EXPIRED: Rule("error", "holders", "ca.expiring", "certmesh ca show"),
    Code.CA_EXPIRING: Rule("warning", "holders", "ca.expiring", "certmesh ca show"),
    Code.CA_KEY_EXPOSED: Rule("error", "mesh", After(per_subject=False), "certmesh review list"),
    Code.CA_LOCKED: Rule("error", "local", "failover.blocked", "certmesh ca unlock"),
    Code.CA_ROLLOVER_UNFINISHED: Rule(
        "warning", "mesh", After(7 * DAY_S), "certmesh ca rollover status"
    ),
    Code.CERTIFICATE_DAMAGED: Rule(
        "warning", "node", After(group="certificate"), "certmesh cert renew"
    ),
    Code.CERTIFICATE_EXPIRED: Rule("error", "node", "member.expired", "certmesh doctor"),
    Code.CERTIFICATE_MISSING: Rule("warning", "node", After(group="certificate"), "certmesh ps"),
    Code.CERTIFICATE_NOT_DEPLOYED: Rule("warning", "local", "served.mismatch", "certmesh hook log"),
    Code.CERTIFICATE_NOT_YET_VALID: Rule("error", "node", After(group="clock"), "certmesh doctor"),
    Code.CERTIFICATE_RENEWAL_FAILING: Rule(
        "warning", "node", "renewal.failed", "certmesh cert renew"
    ),
    Code.CERTIFICATE_UNUSABLE: Rule("error", "node", After(group="certificate"), "certmesh doctor"),
    Code.CHECK_BYPASSED: Rule("error", "node", After(per_subject=False), "certmesh doctor"),
    Code.CHECK_DOWN: Rule("error", "node", _PROCESS, "certmesh doctor"),
    Code.CHECK_OUTDATED: Rule("warning", "mesh", _NOT_ENFORCED, "certmesh doctor", on_subject=True),
    Code.CHECK_UNVERIFIED: Rule(
        "warning", "node", After(unless=(Code.CHECK_DOWN,), per_subject=False), "certmesh doctor"
    ),
    Code.CLOCK_SKEWED: Rule("warning", "node", After(group="clock"), "certmesh doctor"),
    Code.CRL_EXPIRING: Rule("warning", "node", "renewal.failed", "certmesh doctor"),
    Code.CROSS_SIGNATURE_EXPIRED: Rule("error", "holders", "root.expiring", "certmesh ca show"),
    Code.CROSS_SIGNATURE_EXPIRING: Rule("warning", "holders", "root.expiring", "certmesh ca show"),
    Code.CROSS_SIGNATURE_PENDING: Rule(
        "warning", "holders", After(7 * DAY_S), "certmesh ca install FILE"
    ),
    Code.ENROLLMENT_WRONG_CODES: Rule(
        "warning", "mesh", After(60), "certmesh enrollment open --reset"
    ),
    Code.GUEST_EXPIRED: Rule("warning", "mesh", "guest.expiring", "certmesh device show {subject}"),
    Code.GUEST_EXPIRING: Rule(
        "warning", "mesh", "guest.expiring", "certmesh device show {subject}"
    ),
    Code.GUEST_NOT_DEPLOYED: Rule(
        "warning", "mesh", "served.mismatch", "certmesh device probe {subject}"
    ),
    Code.INVITE_EXPIRING: Rule("warning", "mesh", After(HOUR_S, "invite"), "certmesh invite list"),
    Code.INVITE_SPENT: Rule("warning", "mesh", After(HOUR_S, "invite"), "certmesh invite list"),
    Code.KIT_LACKS_ROOT_KEY: Rule("warning", "mesh", After(DAY_S), "certmesh ca show"),
    Code.LEDGER_UNWRITABLE: Rule("error", "node", "storage.failed", "certmesh doctor"),
    Code.LOGIN_PORT_CLOSED: Rule("error", "mesh", After(), "certmesh acme enable"),
    Code.LOGIN_PROVIDER_UNUSABLE: Rule("warning", "node", After(), "certmesh login show"),
    Code.LOGIN_RESTORED: Rule("warning", "mesh", After(), "certmesh login show"),
    Code.MEMBER_CLONED: Rule("error", "mesh", "member.doubled", "certmesh host show {subject}"),
    Code.MEMBER_EXPIRED: Rule("error", "mesh", "member.expired", "certmesh host show {subject}"),
    Code.MEMBER_GRACE_NEEDED: Rule(
        "warning", "mesh", Covered("member.expired"), "certmesh host list"
    ),
    Code.MEMBER_NOT_DEPLOYED: Rule(
        "warning", "mesh", "served.mismatch", "certmesh hook log", on_subject=True
    ),
    Code.MEMBER_OFFLINE: Rule("warning", "mesh", After(), "certmesh doctor", on_subject=True),
    Code.MEMBER_RENEWAL_FAILING: Rule(
        "warning", "mesh", "renewal.failed", "certmesh host show {subject}"
    ),
    Code.MEMBER_RENEWAL_OVERDUE: Rule(
        "warning", "mesh", "member.expiring", "certmesh host show {subject}"
    ),
    Code.MEMBER_UNHEALTHY: Rule("warning", "mesh", After(), "certmesh doctor", on_subject=True),
    Code.MEMBER_UNKNOWN: Rule("warning", "mesh", After(), "certmesh invite create {subject}"),
    Code.NODE_CLONED: Rule("error", "local", Covered("member.doubled"), "certmesh doctor"),
    Code.NODE_REMOVED: Rule(
        "error", "local", Never("An operator removed the host."), "certmesh join INVITE"
    ),
    Code.NOTIFY_ONLY_ON_STANDBY: Rule(
        "warning", "local", After(), "certmesh config share", on_subject=True
    ),
    Code.OCSP_ISOLATED: Rule(
        "error", "mesh", After(group="ocsp", per_subject=False), "certmesh standby promote"
    ),
    Code.OCSP_RECOVERING: Rule(
        "error", "mesh", After(group="ocsp", per_subject=False), "certmesh host list"
    ),
    Code.OUTAGE_AT_RISK: Rule(
        "warning",
        "holders",
        Never("It follows from settings that an operator chose."),
        "certmesh ca policy show",
    ),
    Code.OUTAGE_BUDGET_NOT_MET: Rule(
        "warning", "holders", _OVER_BUDGET, "certmesh cert list", on_subject=True
    ),
    Code.PRIMARY_RESTRICTED: Rule("warning", "node", After(DAY_S), "certmesh standby list"),
    Code.PRIMARY_SILENT: Rule("error", "local", _NO_PRIMARY, "certmesh standby list"),
    Code.PRIMARY_UNREACHABLE: Rule("warning", "local", _NO_PRIMARY, "certmesh doctor"),
    Code.PROCESS_CRASHING: Rule("warning", "node", _PROCESS, "certmesh ps"),
    Code.PROCESS_DOWN: Rule("warning", "node", _PROCESS, "certmesh ps"),
    Code.PROCESS_ERROR: Rule("warning", "node", _WORKER_ERROR, "certmesh logs"),
    Code.PROCESS_UNRESPONSIVE: Rule("warning", "node", _PROCESS, "certmesh ps"),
    Code.PROCESS_VERSION_MISMATCH: Rule("warning", "node", After(per_subject=False), "certmesh ps"),
    Code.RESTORE_CHECKING: Rule("warning", "local", _RESTORE, "certmesh standby list"),
    Code.RESTORE_INCOMPLETE: Rule("warning", "node", _RESTORE, "certmesh host list"),
    Code.RESTORE_OLD_MACHINE: Rule("warning", "mesh", After(), "certmesh status"),
    Code.RESTORE_PRIMARY_SILENT: Rule("warning", "local", _RESTORE, "certmesh standby list"),
    Code.RESTORE_SERVICES_REVOKED: Rule("warning", "mesh", _RESTORE, "certmesh review list"),
    Code.RESTORE_SUPERSEDED: Rule("warning", "local", _RESTORE, "certmesh standby list"),
    Code.REVIEW_GAP: Rule("warning", "mesh", After(per_subject=False), "certmesh review list"),
    Code.REVIEW_MERGE_CONFLICT: Rule(
        "warning", "mesh", Covered("merge.review"), "certmesh review list"
    ),
    Code.REVIEW_RECOVERED_REVOCATIONS: Rule(
        "warning", "mesh", Covered("revocation.recovered"), "certmesh review list"
    ),
    Code.REVIEW_ROLLBACK: Rule(
        "warning", "mesh", Covered("failover.promoted"), "certmesh review list"
    ),
    Code.REVOCATION_UNENFORCED: Rule(
        "warning", "mesh", _NOT_ENFORCED, "certmesh doctor", on_subject=True
    ),
    Code.SERVICE_EXPIRED: Rule(
        "error", "mesh", "member.expired", "certmesh cert list", on_subject=True
    ),
    Code.SERVICE_FAILED: Rule(
        "warning", "mesh", "hook.failed", "certmesh cert list", on_subject=True
    ),
    Code.SERVICE_PASSES_FOR_NODE: Rule(
        "warning", "mesh", After(), "certmesh version", on_subject=True
    ),
    Code.SERVICE_REVOKED: Rule(
        "error", "mesh", "served.mismatch", "certmesh cert list", on_subject=True
    ),
    Code.SERVICE_STALE: Rule(
        "warning", "mesh", "served.mismatch", "certmesh cert list", on_subject=True
    ),
    Code.SERVICE_WAITING: Rule(
        "warning", "mesh", "served.mismatch", "certmesh cert list", on_subject=True
    ),
    Code.SETTINGS_INVALID: Rule("warning", "node", After(), "certmesh config validate"),
    Code.SSH_CA_REVOKED: Rule(
        "warning",
        "mesh",
        Never("An operator revoked the CA."),
        "certmesh ca rollover start",
    ),
    Code.SSH_HOST_SETUP: Rule("warning", "mesh", "ssh.failing", "certmesh doctor", on_subject=True),
    Code.SSH_USER_EXPIRING: Rule("warning", "mesh", "ssh.expiring", "certmesh cert list --all"),
    Code.STANDBY_CLONED: Rule("error", "mesh", "member.doubled", "certmesh standby list"),
    Code.STANDBY_INCOMPLETE: Rule(
        "warning",
        "holders",
        After(HOUR_S, unless=(Code.STANDBY_NOT_READY,), same_subject=True),
        "certmesh standby list",
    ),
    Code.STANDBY_LAGGING: Rule(
        "warning", "local", Covered("redundancy.lost"), "certmesh standby sync"
    ),
    Code.STANDBY_NOT_READY: Rule("warning", "holders", "redundancy.lost", "certmesh standby list"),
    Code.STANDBY_SILENT: Rule(
        "warning", "local", Covered("standby.unreachable"), "certmesh status", on_subject=True
    ),
    Code.STATUS_TRUNCATED: Rule(
        "info",
        "local",
        Never("The omitted problems have their own alerts."),
        "certmesh host list",
    ),
}

COMMAND_WARNINGS = frozenset(
    {
        Code.ACCESS_NOT_FOUND,
        Code.ACCESS_REMAINS,
        Code.ACCESS_UNRECORDED,
        Code.ACME_DISABLED,
        Code.ACME_DNS,
        Code.ACME_NAME_MISSING,
        Code.BACKUP_FOREIGN_ADDRESS,
        Code.BACKUP_ORIGIN_UNKNOWN,
        Code.CA_CONSTRAINTS_CRITICAL,
        Code.CA_NOT_CROSS_SIGNED,
        Code.CHANGE_UNREPLICATED,
        Code.CHECK_AVOIDABLE,
        Code.CHECK_DISABLED,
        Code.CHECK_EXPOSED,
        Code.COMMAND_UNDO_FAILED,
        Code.CRL_OLD_URL_NEEDED,
        Code.CRL_URL_UNUSABLE,
        Code.CROSS_SIGNATURE_CLIENT_AUTH,
        Code.CROSS_SIGNATURE_NAMES_EXCLUDED,
        Code.CROSS_SIGNATURE_OLD_CONSTRAINTS,
        Code.CROSS_SIGNATURE_PATH_LENGTH,
        Code.CROSS_SIGNATURE_REPLACED,
        Code.CROSS_SIGNATURE_ROOT_NEEDED,
        Code.DASHBOARD_DISABLED,
        Code.DOCTOR_FIX_FAILED,
        Code.FILE_EXPOSED,
        Code.FILE_MALFORMED,
        Code.GUEST_PASSWORD_NOT_ASCII,
        Code.GUEST_PROBE_FAILED,
        Code.HOOK_CANNOT_RUN,
        Code.HOOK_FAILED,
        Code.HOOK_IDLE,
        Code.HOOK_NOT_SANDBOXED,
        Code.HOOK_PROBE_CLOSED,
        Code.INIT_KIT_NOT_WRITTEN,
        Code.INVITE_FILE_UNREADABLE,
        Code.INVITE_STILL_VALID,
        Code.LEDGER_FAILOVER_POSSIBLE,
        Code.LISTENER_DOWN,
        Code.LOG_UNREADABLE,
        Code.LOGIN_BLOCK_UNMATCHED,
        Code.LOGIN_CLOCK_SKEWED,
        Code.LOGIN_KEY_REMAINS,
        Code.LOGIN_NO_DEVICE_FLOW,
        Code.LOGIN_ROLES_UNREPORTED,
        Code.LOGIN_STILL_BLOCKED,
        Code.LOGIN_UNTESTED,
        Code.NODE_BRIDGE_NETWORK,
        Code.NODE_CONNECTION_FAILED,
        Code.NODE_LEAVE_UNREPORTED,
        Code.NODE_MEMBERSHIP_UNVERIFIED,
        Code.NODE_NAMED_LOCALHOST,
        Code.NOTIFY_NO_EVENTS,
        Code.NOTIFY_NO_REPORTER,
        Code.NOTIFY_NOT_SHARED,
        Code.NOTIFY_SECRET_KNOWN,
        Code.NOTIFY_SUSPICIOUS_TARGET,
        Code.NOTIFY_TEST_FAILED,
        Code.NAME_WILDCARD_REJECTED,
        Code.OPERATOR_UNNAMED,
        Code.OPTION_REPEATED,
        Code.POLICY_APPROVAL_DENIED,
        Code.POLICY_CRL_URL_MISSING,
        Code.POLICY_ENROLLMENT_DIFFERS,
        Code.POLICY_FEW_ATTEMPTS,
        Code.POLICY_HOLDER_EXCLUDED,
        Code.POLICY_LONG_GRACE,
        Code.POLICY_NAMES_NOT_PERMITTED,
        Code.POLICY_NAMES_SKIPPED,
        Code.POLICY_SERVICE_LIFETIMES,
        Code.POLICY_NO_APPROVAL,
        Code.POLICY_UNATTENDED_SLOT,
        Code.POLKIT_RULE_FAILED,
        Code.POLKIT_RULE_REMAINS,
        Code.PROCESS_NOT_CONFIGURED,
        Code.PROCESS_RESTARTING,
        Code.PROCESS_RESUMED,
        Code.SERVICE_FILES_ABANDONED,
        Code.SERVICE_FILES_UNREADABLE,
        Code.SERVICE_KEY_SHARED,
        Code.SERVICE_PROBLEM,
        Code.SERVICE_RESTARTS,
        Code.SETTINGS_OVERRIDDEN,
        Code.SETTINGS_RESTART_NEEDED,
        Code.SETTINGS_RESTORED,
        Code.SSH_ACCESS_CHANGES,
        Code.SSH_CA_IN_USE,
        Code.SSH_CLIENT_ALGORITHMS,
        Code.SSH_EXPORT_OUTDATED,
        Code.SSH_HOSTS_STRANDED,
        Code.SSH_KEYS_NOT_REVOKED,
        Code.SSH_LABEL_NOT_REVOKED,
        Code.SSH_LOGIN_BLOCKED,
        Code.SSH_OTHER_SSHD,
        Code.SSH_RELOAD_DENIED,
        Code.SSH_SSHD_UNCHECKED,
        Code.SSH_UNMAINTAINED,
        Code.STANDBY_BLOCKED,
        Code.STANDBY_MISSED_BY_MEMBERS,
        Code.STATUS_UNCLASSIFIED,
        Code.SYNC_INTERVAL_TOO_LONG,
        Code.SYNC_UNREACHABLE,
        Code.TOTP_REJECTED,
    }
)
"""Only a command prints these, to the person who runs it, so they need no alert."""

_UNKNOWN = Rule("warning", "node", After(), "certmesh status")


def get_rule(code: str) -> Rule:
    """Return a code's rule. A code without one, as from a newer release, still alerts."""
    return RULES.get(code, _UNKNOWN)
