"""Verify a join's credential, which is an invite secret or a TOTP code.

This runs before the CSR is parsed or an operator is asked. Secrets are compared in constant time.
"""

import hashlib

import msgspec

from broker.common import errors
from broker.common.display.invite_hint import format_invite_hint
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.authority.keys.enrollment_secret import get_totp_enrollment_secret
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.holders.enrollment import reusable, wrong_codes
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.ledger.features.reusable_invites import ReusableInviteRow
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import InviteRow
from broker.server.rules.pki.totp import find_matching_time_step
from broker.wire.hosts.enrollment import JoinMeshRequest
from broker.wire.journal.facts import InviteUsed, TOTPStepUsed


class JoinCredential(msgspec.Struct, frozen=True):
    """A verified invite or TOTP code.

    If `used` is set, it is valid only for a retry by the host that first used it. For a reusable
    invite, `parent` is set, and `bind_to_key` fills in `invite`.
    """

    host: str
    method: str
    used: bool
    invite: InviteRow | None = None
    step: int = 0
    parent: ReusableInviteRow | None = None

    def bind_to_key(self, ledger: Ledger, key_hash: str, now: UnixSeconds) -> JoinCredential:
        """Return the credential with the single-use invite that a reusable one gives this key."""
        if self.parent is None:
            return self
        child = reusable.derive_child(ledger, self.parent, self.host, key_hash, now)
        return msgspec.structs.replace(self, invite=child, used=child.state == "used")

    @property
    def granted_extra_sans(self) -> tuple[str, ...]:
        """Additional SANs that the credential grants."""
        return self.invite.sans if self.invite is not None else ()

    def require_unused(self) -> None:
        """Reject a credential that has already been used.

        Raises:
            InviteUsedError: The invite was used.
            BadCredentialError: The TOTP code was used.
        """
        if not self.used:
            return
        if self.invite is not None:
            raise errors.InviteUsedError(
                "this invite has already been used",
                hint=t"to create a new one, "
                t"{Command(f'certmesh invite create {self.host}', on='the CA')}",
            )
        raise errors.BadCredentialError(
            "this code has already been used", hint="wait up to 30 s for the next code"
        )

    def may_refetch_member_certificate(self, member_id: str, key_hash: str) -> bool:
        """Return whether a retried join with this credential may fetch the member's certificate."""
        if self.invite is None:
            return True
        return (self.invite.member_id, self.invite.key_hash) == (member_id, key_hash)


def verify_join_credential(
    enrollment: EnrollmentState, request: JoinMeshRequest, now: UnixSeconds
) -> JoinCredential:
    """Verify and return the credential of a join request.

    Raises:
        BadCredentialError: The request has both credentials or neither, or an invalid one.
        InviteExpiredError: The invite has expired.
        InviteUsedError: The invite was revoked.
        EnrollmentClosedError: TOTP enrollment is disabled.
    """
    if bool(request.invite_secret) == bool(request.totp_code):
        raise errors.BadCredentialError(
            "joining requires either an invite or a TOTP code, but not both"
        )
    if request.invite_secret:
        return _verify_invite(enrollment, request, now)
    return _verify_totp_code(enrollment, request, now)


def mark_join_credential_used(
    batch: Batch, credential: JoinCredential, key_hash: str, member_id: str
) -> None:
    """Journal that the credential was used, which binds it to this key."""
    if credential.invite is not None:
        batch.append(InviteUsed(credential.invite.invite_id, member_id, key_hash), credential.host)
    else:
        batch.append(TOTPStepUsed(credential.step, key_hash), credential.host)


def _verify_invite(
    enrollment: EnrollmentState, request: JoinMeshRequest, now: UnixSeconds
) -> JoinCredential:
    # A lookup by hash leaks nothing useful through timing: an attacker would have to invert
    # SHA-256.
    invite_id = hashlib.sha256(request.invite_secret.encode()).hexdigest()
    if (parent := enrollment.ledger.get_reusable_invite(invite_id)) is not None:
        reusable.require_admits(parent, request, now)
        return JoinCredential(request.host, "invite", used=False, parent=parent)
    invite = enrollment.ledger.invite(invite_id)
    if invite is not None and invite.parent:
        invite = None  # anyone can compute the input of its hash
    if invite is None or invite.host != request.host:
        raise errors.BadCredentialError(
            "this invite is not valid for this mesh or this host",
            hint=t"to create one, {Command(f'certmesh invite create {request.host}', on='the CA')}",
        )
    if invite.state == "revoked":
        raise errors.InviteUsedError("this invite was revoked", hint="ask for a new invite")
    if invite.state == "open" and invite.expires_at <= now:
        raise errors.InviteExpiredError(
            "this invite has expired",
            hint=t"to create a new one, "
            t"{Command(f'certmesh invite create {invite.host}', on='the CA')}",
        )
    if invite.state == "open" and _is_invite_voided_by_failover(enrollment, invite):
        raise errors.InviteExpiredError(
            "this invite was created before a failover and is no longer valid",
            hint=t"to create a new one, "
            t"{Command(f'certmesh invite create {invite.host}', on='the CA')}",
        )
    return JoinCredential(request.host, "invite", invite.state == "used", invite=invite)


def _is_invite_voided_by_failover(enrollment: EnrollmentState, invite: InviteRow) -> bool:
    """Return whether an invite is invalid because it was created before a failover.

    The old primary might still accept such an invite.
    """
    return invite.term < enrollment.ledger.term and not enrollment.settings.failover.honour_invites


def _verify_totp_code(
    enrollment: EnrollmentState, request: JoinMeshRequest, now: UnixSeconds
) -> JoinCredential:
    mesh = enrollment.node.require_active_primary_role()
    if not mesh.enrollment_open:
        raise errors.EnrollmentClosedError(
            "TOTP enrollment is closed, so hosts join by invite",
            hint=format_invite_hint("HOST"),
        )
    window = enrollment.settings.enrollment.totp_window
    step = find_matching_time_step(
        get_totp_enrollment_secret(enrollment.authority), request.totp_code, now, window
    )
    if step is None:
        raise wrong_codes.WrongCodeError(
            "the code is wrong or has expired",
            hint="check both clocks, then enter the current code",
        )
    return JoinCredential(
        request.host, "totp", enrollment.ledger.is_totp_step_used(step), step=step
    )


def record_failed_join_attempt(
    enrollment: EnrollmentState, caller: Caller, request: JoinMeshRequest
) -> None:
    """Count a failed join attempt, and log when its source address becomes locked out."""
    invited = bool(request.invite_secret)
    locked = enrollment.core.limiter.record_join_failure(
        request.source, caller.now_ms, invited=invited
    )
    if locked:
        log(EventName.AUTH_THROTTLED, source=request.source, method="invite" if invited else "totp")
