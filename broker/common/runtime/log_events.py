"""Names of all log events, in the form `noun.verb` (past tense), shared by code, docs and tests.

Journal facts use the same names. Add new events at the end with a description, never rename one,
and remove any that is no longer logged.
"""

from enum import StrEnum


class EventName(StrEnum):
    """The fixed name of a log line. All variable data goes into fields."""

    PROCESS_STARTED = "process.started"
    """One of the node's processes started."""
    PROCESS_READY = "process.ready"
    """A process registered with the broker and began its work."""
    PROCESS_STOPPING = "process.stopping"
    """A process is shutting down cleanly; `reason` says why."""
    CONFIG_APPLIED = "config.applied"
    """The broker switched to changed settings without restarting."""
    CONFIG_REJECTED = "config.rejected"
    """A setting or node file is invalid; the detail says which."""
    BROKER_STARTED = "broker.started"
    """The broker is accepting requests from this node's processes."""
    WORKER_LOST = "worker.lost"
    """A process missed its heartbeats; its leased work is reassigned."""
    WORKER_RESTARTED = "worker.restarted"
    """A process exited and was restarted."""
    SUPERVISOR_STATE_CHANGED = "supervisor.state_changed"
    """Supervisord gave up restarting a program, or is shutting down."""
    CA_UNLOCKED = "ca.unlocked"
    """The CA key was unlocked on this node."""
    CA_UNLOCK_FAILED = "ca.unlock_failed"
    """An unlock attempt did not match any key slot."""
    CA_LOCKED = "ca.locked"
    """The CA was locked and its key removed from memory."""
    CA_RENEWED = "ca.renewed"
    """This node switched to a renewed certificate for the same CA key."""
    CA_ROLLOVER_STARTED = "ca.rollover_started"
    """A CA rollover started; the new root is distributed to all members."""
    CA_ROLLOVER_FINISHED = "ca.rollover_finished"
    """The new CA now signs certificates."""
    CA_ROLLOVER_ABORTED = "ca.rollover_aborted"
    """The rollover was aborted and the new CA discarded."""
    CA_ROLLOVER_RETIRED = "ca.rollover_retired"
    """The old root is no longer trusted."""
    TRUST_MOVED = "trust.moved"
    """The set of roots that this node trusts changed."""
    POLICY_CHANGED = "policy.changed"
    """The mesh policy (names, networks, lifetimes) changed."""
    INVITE_CREATED = "invite.created"
    """An invite was created."""
    INVITE_REUSABLE_CREATED = "invite.reusable_created"
    """A reusable invite was created."""
    INVITE_USED = "invite.used"
    """A host joined with an invite."""
    INVITE_REVOKED = "invite.revoked"
    """An invite was revoked."""
    ENROLLMENT_OPENED = "enrollment.opened"
    """Enrollment with TOTP codes was enabled."""
    ENROLLMENT_CLOSED = "enrollment.closed"
    """Enrollment with TOTP codes was disabled."""
    TOTP_ROTATED = "totp.rotated"
    """The TOTP secret was replaced."""
    JOIN_REFUSED = "join.refused"
    """A join request was rejected. Repeats are logged only once."""
    APPROVAL_PENDING = "approval.pending"
    """A join request is waiting for approval."""
    APPROVAL_GRANTED = "approval.granted"
    """An operator approved a request."""
    APPROVAL_DENIED = "approval.denied"
    """An operator or the approval backend denied a request."""
    APPROVAL_EXPIRED = "approval.expired"
    """A request expired before it was approved or denied."""
    CERTIFICATE_ISSUED = "certificate.issued"
    """A host received its first certificate."""
    CERTIFICATE_INSTALLED = "certificate.installed"
    """A new certificate was installed on this host."""
    CERTIFICATE_DAMAGED = "certificate.damaged"
    """The live certificate's files are empty or corrupt; `version` is the one now live."""
    CERTIFICATE_RENEWED = "certificate.renewed"
    """A renewal, or a push renewal run, finished; `state` says what is being served."""
    CERTIFICATE_RENEWAL_FAILED = "certificate.renewal_failed"
    """A host's renewal failed and will be retried."""
    CERTIFICATE_RENEWAL_SKIPPED = "certificate.renewal_skipped"
    """A renewal was skipped because another process is handling it."""
    CERTIFICATE_EXPIRING = "certificate.expiring"
    """A certificate is overdue for renewal."""
    CERTIFICATE_EXPIRED = "certificate.expired"
    """A certificate expired; peers no longer accept its host."""
    CERTIFICATE_SERVED_MISMATCH = "certificate.served_mismatch"
    """A port still serves the previous certificate."""
    CERTIFICATE_ROLLED_BACK = "certificate.rolled_back"
    """A hook or probe failed, so the previous certificate was restored."""
    HOOK_STARTED = "hook.started"
    """A hook started."""
    HOOK_SUCCEEDED = "hook.succeeded"
    """A hook finished successfully."""
    HOOK_FAILED = "hook.failed"
    """A hook failed; see `certmesh hook log` for its output."""
    HOOK_TIMED_OUT = "hook.timed_out"
    """A hook was killed because it exceeded its timeout."""
    HOOK_CUT_SHORT = "hook.cut_short"
    """A node shutdown interrupted a hook; it is run again, up to three times."""
    HOOK_GIVEN_UP = "hook.given_up"
    """A shutdown interrupted every run of a hook (it may restart the node); it counts as done."""
    MEMBER_JOINED = "member.joined"
    """A host joined the mesh."""
    MEMBER_REVOKED = "member.revoked"
    """A host was revoked. Also logged on the revoked host."""
    MEMBER_RENAMED = "member.renamed"
    """A host was renamed."""
    MEMBER_DOUBLED = "member.doubled"
    """Two machines use the same host identity; one is a clone of the other's disk."""
    MEMBER_REINSTATED = "member.reinstated"
    """The name of a revoked host can be used again."""
    ROSTER_SYNCED = "roster.synced"
    """This node installed journal rows or a bundle from the primary."""
    ROSTER_REJECTED = "roster.rejected"
    """Journal rows or a bundle from the primary failed verification."""
    CRL_PUBLISHED = "crl.published"
    """This node published a new CRL."""
    STANDBY_NOMINATED = "standby.nominated"
    """A node was nominated as a standby and offered the CA key."""
    STANDBY_READY = "standby.ready"
    """A standby has the CA key and can take over."""
    FAILOVER_STARTED = "failover.started"
    """A planned switchover started."""
    FAILOVER_PROMOTED = "failover.promoted"
    """This node became the primary."""
    FAILOVER_DEMOTED = "failover.demoted"
    """This node is no longer the primary."""
    FAILOVER_WITHHELD = "failover.withheld"
    """This standby is next in line, but its promotion is blocked; `reason` says why."""
    PRIMARY_ANNOUNCED = "primary.announced"
    """The primary is now advertised through mDNS."""
    PRIMARY_WITHDRAWN = "primary.withdrawn"
    """The primary's mDNS advertisement was withdrawn."""
    PEER_DISCOVERED = "peer.discovered"
    """Another node was discovered through mDNS."""
    PEER_UNREACHABLE = "peer.unreachable"
    """Another key holder is unreachable."""
    CLOCK_SKEW_DETECTED = "clock.skew_detected"
    """Clock skew was detected between nodes."""
    LISTENER_OPENED = "listener.opened"
    """A listener is accepting connections."""
    LISTENER_RELOADED = "listener.reloaded"
    """A listener loaded a new certificate."""
    TLS_HANDSHAKE_FAILED = "tls.handshake_failed"
    """An inbound TLS handshake failed. Logged at most once a minute per source."""
    AUTH_FAILED = "auth.failed"
    """A client failed authentication or authorization."""
    AUTH_THROTTLED = "auth.throttled"
    """A client exceeded a rate or connection limit."""
    TOKEN_CREATED = "token.created"
    """An API token was created."""
    TOKEN_REVOKED = "token.revoked"
    """An API token was revoked."""
    BACKUP_CREATED = "backup.created"
    """A backup was written and verified."""
    BACKUP_FAILED = "backup.failed"
    """A backup could not be created."""
    BACKUP_RESTORED = "backup.restored"
    """This node was restored from a backup."""
    BACKUP_COPY_STORED = "backup.copy_stored"
    """This member verified and stored a copy of the CA's backup."""
    BACKUP_COPY_FAILED = "backup.copy_failed"
    """This member could not update its copy of the CA's backup, and keeps the previous one."""
    AUDIT_BROKEN = "audit.broken"
    """A journal head recorded by a member does not match the journal."""
    BROKER_AWAITED = "broker.awaited"
    """A process is waiting for the broker."""
    PROCESS_CRASHED = "process.crashed"
    """A process crashed and will be restarted; the log line has the traceback."""
    ROUND_FAILED = "round.failed"
    """An iteration of a worker loop failed and will be retried."""
    WORKER_KILLED = "worker.killed"
    """The watchdog killed an unresponsive process."""
    LISTENER_DELAYED = "listener.delayed"
    """A listener cannot open yet, or is temporarily not accepting connections."""
    HEARTBEAT_ANSWERED = "heartbeat.answered"
    """A key holder accepted this node's heartbeat."""
    HEARTBEAT_MISMATCHED = "heartbeat.mismatched"
    """The node that answered a heartbeat belongs to a different CA."""
    HEARTBEAT_FAILED = "heartbeat.failed"
    """No key holder accepted this node's heartbeat."""
    DISCOVERY_FAILED = "discovery.failed"
    """mDNS is not working on this node; known addresses are still used."""
    DISCOVERY_RECOVERED = "discovery.recovered"
    """mDNS is working again."""
    DISCOVERY_DISABLED = "discovery.disabled"
    """mDNS is disabled in the settings."""
    APPROVAL_DEFERRED = "approval.deferred"
    """The approval backend left a join request for an operator to decide."""
    APPROVAL_RELEASED = "approval.released"
    """A decision could not be submitted, so the request is available to other approvers."""
    DECIDER_CRASHED = "decider.crashed"
    """The approval backend crashed, which counts as a denial."""
    PEER_REACHED = "peer.reached"
    """A key holder is reachable again."""
    STORAGE_FAILED = "storage.failed"
    """A write to storage failed; nothing was changed or acknowledged."""
    STORAGE_RECOVERED = "storage.recovered"
    """Storage is writable again."""
    LEDGER_MENDED = "ledger.mended"
    """Corrupt tables were rebuilt from the journal."""
    LEDGER_ARCHIVED = "ledger.archived"
    """Old journal rows were moved to the archive. Logged as an error if that failed."""
    FILE_MENDED = "file.mended"
    """A node file was corrupt, for example after a power failure, and was rewritten."""
    STANDBY_REMOVED = "standby.removed"
    """A standby was removed, or its nomination was withdrawn."""
    STANDBY_KEY_RECEIVED = "standby.key_received"
    """This node received and verified the CA key."""
    FAILOVER_SUSPECTED = "failover.suspected"
    """The primary is not responding."""
    FAILOVER_CALMED = "failover.calmed"
    """The primary is responding again."""
    FAILOVER_PENDING = "failover.pending"
    """This primary was offline and is checking whether it has been replaced."""
    FAILOVER_SETTLED = "failover.settled"
    """This primary confirmed that it has not been replaced."""
    FAILOVER_CONFIRMED = "failover.confirmed"
    """A caretaker primary was confirmed and is no longer restricted."""
    ROSTER_FORKED = "roster.forked"
    """Two journals diverged (split brain); the superseded primary's rows became orphans."""
    MERGE_ADOPTED = "merge.adopted"
    """Orphaned rows were merged into the primary's journal."""
    MERGE_CONFLICT = "merge.conflict"
    """A merge conflict was resolved automatically; see `certmesh review list`."""
    CLAIM_REJECTED = "claim.rejected"
    """A signed statement from another node failed verification."""
    CA_SLOT_ADDED = "ca.slot_added"
    """A key slot for unlocking the CA was added."""
    CA_SLOT_REMOVED = "ca.slot_removed"
    """A key slot for unlocking the CA was removed."""
    CA_ROOT_KEY_RESTRICTED = "ca.root_key_restricted"
    """A former primary erased the copy of the root key that the passphrase opened."""
    CA_HALF_KEPT = "ca.half_kept"
    """This node stored a key share for another node's peer slot."""
    CA_HALF_GIVEN = "ca.half_given"
    """This node returned a key share so that its owner can unlock the CA."""
    CERTIFICATE_REDELIVERED = "certificate.redelivered"
    """Deployment was retried for a certificate whose hooks had not succeeded."""
    RENEWAL_RECOVERED = "renewal.recovered"
    """A host was renewed after earlier failures."""
    NOTICE_SENT = "notice.sent"
    """A notification was sent."""
    NOTICE_FAILED = "notice.failed"
    """A notification to a `[notify]` target failed and will be retried."""
    NOTICE_DROPPED = "notice.dropped"
    """A notification was dropped without being delivered."""
    CHALLENGE_MET = "challenge.met"
    """An ACME challenge was validated."""
    CHALLENGE_FAILED = "challenge.failed"
    """An ACME challenge check failed; validation is retried for 30 seconds."""
    WORKER_ENROLLED = "worker.enrolled"
    """Another machine was authorized to run renewal workers for the CA."""
    WORKER_BOUND = "worker.bound"
    """A remote worker registered its public key."""
    WORKER_REVOKED = "worker.revoked"
    """A remote worker's grant was revoked."""
    WORKER_REFUSED = "worker.refused"
    """A process was rejected: version mismatch, no grant, or an invalid message."""
    LIBRARY_SPOKE = "library.spoke"
    """A third-party library logged a message."""


ERROR_EVENTS = frozenset(
    {
        EventName.AUDIT_BROKEN,
        EventName.PROCESS_CRASHED,
        EventName.CERTIFICATE_EXPIRED,
        EventName.STORAGE_FAILED,
        EventName.LEDGER_MENDED,
        EventName.DECIDER_CRASHED,
        EventName.DISCOVERY_FAILED,
    }
)
"""Events that require operator action."""

WARNING_EVENTS = frozenset(
    {
        EventName.APPROVAL_EXPIRED,
        EventName.AUTH_FAILED,
        EventName.AUTH_THROTTLED,
        EventName.BACKUP_COPY_FAILED,
        EventName.BACKUP_FAILED,
        EventName.BROKER_AWAITED,
        EventName.CA_UNLOCK_FAILED,
        EventName.CERTIFICATE_DAMAGED,
        EventName.CERTIFICATE_EXPIRING,
        EventName.CERTIFICATE_RENEWAL_FAILED,
        EventName.CERTIFICATE_ROLLED_BACK,
        EventName.CERTIFICATE_SERVED_MISMATCH,
        EventName.CLOCK_SKEW_DETECTED,
        EventName.CONFIG_REJECTED,
        EventName.FAILOVER_WITHHELD,
        EventName.FILE_MENDED,
        EventName.HEARTBEAT_FAILED,
        EventName.HEARTBEAT_MISMATCHED,
        EventName.HOOK_FAILED,
        EventName.HOOK_TIMED_OUT,
        EventName.HOOK_CUT_SHORT,
        EventName.HOOK_GIVEN_UP,
        EventName.JOIN_REFUSED,
        EventName.LISTENER_DELAYED,
        EventName.MEMBER_DOUBLED,
        EventName.NOTICE_DROPPED,
        EventName.NOTICE_FAILED,
        EventName.PEER_UNREACHABLE,
        EventName.ROSTER_REJECTED,
        EventName.ROUND_FAILED,
        EventName.TLS_HANDSHAKE_FAILED,
        EventName.WORKER_KILLED,
        EventName.WORKER_LOST,
        EventName.WORKER_REFUSED,
    }
)
"""Events that are worth checking, although the node keeps running."""

DEBUG_EVENTS = frozenset({EventName.PEER_DISCOVERED})
"""Events that are logged only with `[log] level = "debug"`."""
