"""Sans-IO state machine for the push renewal of one member.

    csr ──► sign ──► install ──► tell ──► over
     └────────┴─────────┴─failed──┘        ▲ the lease was lost, at any step

`csr` and `install` are calls to the member. `sign` and `tell` (report the result) are requests to
the broker.

A certificate is delivered only if it was signed under the lease a moment ago. A worker that was
suspended in between requests it again, and is rejected if another worker now holds the lease.
Repeating the request for the same key does not issue a second certificate.
"""

from typing import Literal

import msgspec

from broker.common.errors import DeadlineError, LeaseLostError, MeshError
from broker.common.units import Millis
from broker.wire.base import Body, Reply
from broker.wire.cluster.signed_statements import CSROwnershipProof
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import (
    CertificateInstallReply,
    InstallCertificateBody,
    RekeyCSRReply,
    RekeyCSRRequestBody,
)
from broker.wire.processes.work import InstallResult, RenewMember, WorkFailed
from broker.wire.routes import mesh_routes
from broker.wire.routes.declaration import AnyNodeRoute
from workers.shared.push_renewal.report import format_error_with_hint

Step = Literal["csr", "sign", "install", "tell", "over"]

INSTALL_TIMEOUT_MS = mesh_routes.INSTALL.timeout_ms + 5_000
"""A member responds to an install request once its hooks finish, or after 120 s at most."""

EXTEND_EVERY_MS = 20_000
"""Short enough that the shortest lease (60 s) survives two lost extensions."""

LEASE_PROOF_MS = 1_000
"""How long a signing reply proves that the lease is held.

The broker never expires a worker sooner.
"""

RETRY_DELAY_MS = 2_000
GIVE_UP_MS = 30_000
"""How long to retry a broker request that fails temporarily (broker down, disk full)."""

STILL_INSTALLING = "the host is still installing the certificate and will report the result later"
SERIAL_MISMATCH = "the host reported a different certificate than the one it was sent"


class RenewalAttempt(msgspec.Struct):
    """The renewal of one member under one lease.

    Attributes:
        lease_id: The fencing token.
        ttl_ms: The duration to request when extending the lease.
        extend_at_ms: When to extend the lease next.
        step: The current step.
        retry_at_ms: The earliest time for the next broker request.
        failing_since_ms: When this step's broker request first failed.
    """

    lease_id: int
    ttl_ms: int
    item: RenewMember
    extend_at_ms: Millis
    step: Step = "csr"
    csr: bytes = b""
    proof: CSROwnershipProof | None = None
    issued: IssuedCertificateChain | None = None
    result: InstallResult | WorkFailed | None = None
    retry_at_ms: int = 0
    failing_since_ms: Millis | None = None

    @property
    def is_current_step_a_broker_request(self) -> bool:
        return self.step in {"sign", "tell"}

    def build_next_request_to_member(self) -> tuple[AnyNodeRoute, Body]:
        """Return the route and body of the current call to the member."""
        if self.step == "csr":
            return mesh_routes.REKEY, RekeyCSRRequestBody(self.item.term, self.item.mandate)
        assert self.issued is not None, "the certificate must be signed before it is installed"
        return mesh_routes.INSTALL, InstallCertificateBody(
            leaf=self.issued.leaf,
            issuing=self.issued.issuing,
            term=self.item.term,
            mandate=self.item.mandate,
            cross=self.issued.cross,
        )

    def get_member_call_timeout_ms(self, peer_timeout_ms: int) -> int:
        """Return the timeout for the current call to the member."""
        return peer_timeout_ms if self.step == "csr" else INSTALL_TIMEOUT_MS

    def on_member_response(self, answer: Reply | MeshError) -> None:
        """Advance the state with the member's response or error."""
        match answer:
            case RekeyCSRReply():
                self.csr = answer.csr
                self.proof = answer.proof
                self.step = "sign"
            case CertificateInstallReply() if (
                self.issued is not None and answer.serial != self.issued.serial
            ):
                self._set_result_to_report(WorkFailed(SERIAL_MISMATCH))
            case CertificateInstallReply():
                self._set_result_to_report(
                    InstallResult(answer.serial, answer.state, answer.detail, answer.hook_ms)
                )
            case DeadlineError() if self.step == "install":
                self._set_result_to_report(WorkFailed(STILL_INSTALLING))
            case MeshError():
                self._set_result_to_report(WorkFailed(format_error_with_hint(answer)))
            case _:
                raise AssertionError(f"unexpected response type {type(answer).__name__}")

    def on_certificate_issued(
        self, issued: IssuedCertificateChain, requested_ms: Millis, now_ms: Millis
    ) -> None:
        """Advance the state with the certificate that was requested at `requested_ms`.

        A slow reply no longer proves that the lease is held, so the request is repeated.
        """
        if now_ms - requested_ms > LEASE_PROOF_MS:
            self.on_broker_error(
                DeadlineError("the broker responded too slowly to confirm the lease"), now_ms
            )
            return
        self.issued = issued
        self.step = "install"
        self.retry_at_ms = 0
        self.failing_since_ms = None

    def mark_result_accepted_by_broker(self) -> None:
        """Finish the attempt after the broker has accepted its result."""
        self.step = "over"

    def on_broker_error(self, error: MeshError, now_ms: Millis) -> None:
        """Advance the state after a failed broker request.

        A lost lease ends the attempt. Temporary errors (broker down, disk full) are retried for
        `GIVE_UP_MS`. After that, a failure to sign becomes a failed result, and a result that
        cannot be reported is dropped and the lease is left to expire.
        """
        since_ms = now_ms if self.failing_since_ms is None else self.failing_since_ms
        if isinstance(error, LeaseLostError):
            self.step = "over"
        elif error.retryable and now_ms - since_ms < GIVE_UP_MS:
            self.failing_since_ms = since_ms
            self.retry_at_ms = now_ms + max(error.retry_after_ms, RETRY_DELAY_MS)
        elif self.step == "tell":
            self.step = "over"
        else:
            self._set_result_to_report(WorkFailed(format_error_with_hint(error)))

    def _set_result_to_report(self, result: InstallResult | WorkFailed) -> None:
        self.result = result
        self.step = "tell"
        self.retry_at_ms = 0
        self.failing_since_ms = None
