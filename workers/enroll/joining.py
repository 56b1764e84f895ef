"""The join procedure, which can resume after a crash at any step.

State is persisted in this order: the key in the pending directory, `ticket.json`, the CA's response
in that file, the installed certificate, and `membership.json`. The ticket is deleted last.
"""

import secrets
import socket
from collections.abc import Callable
from typing import Any

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common import errors
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.display.invite_hint import format_invite_hint
from broker.common.display.wordlist import load_wordlist
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.files import ensure_private_directory, write_atomic
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.advertised_addresses import choose_advertised_addresses
from broker.common.settings.sections import Settings
from broker.wire.checksummed_json import encode_with_checksum
from broker.wire.hostname import is_dns_name
from broker.wire.hosts.enrollment import JoinAnswer
from broker.wire.hosts.verification_words import derive_verification_words
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning, list_texts
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.routes import mesh_routes
from workers.enroll import join_rules
from workers.enroll.ca_client import CAClient, find_ca_with_pinned_root, find_local_source_address
from workers.enroll.ticket import TicketFile
from workers.shared.certificates.leaf_validation import get_spki_der
from workers.shared.certificates.store import CertificateStore
from workers.shared.membership import load_membership
from workers.shared.peers.route_calls import call_route
from workers.shared.peers.session import (
    PeerSession,
    build_https_urls,
    compute_sha256_fingerprint,
    fetch_unverified_root_certificate,
)

KEY_REUSE_S = 10 * 365 * 86_400
"""Always reuse the pending key of an existing ticket. Without a ticket, a new key is generated."""

PROOF_TIMEOUT_S = 3.0
TICKET_SECRET_BYTES = 32
NONCE_BYTES = 16

Emit = Callable[[dict[str, Any]], None]
Wait = Callable[[int], bool]
"""Waits for the given milliseconds, and returns True if the process was asked to stop."""


class JoinAttempt:
    """One attempt to enroll this host in a mesh.

    Args:
        emit: Called with each progress or result message.
        wait: Called to wait between polls.
    """

    def __init__(self, settings: Settings, paths: Paths, emit: Emit, wait: Wait) -> None:
        self._settings = settings
        self._paths = paths
        self._emit = emit
        self._wait = wait
        self._tickets = TicketFile(paths)
        self._clock_warning = ""
        self._deadline_ms = 0
        self._emitted: list[dict[str, Any]] = []

    def run(self, request: join_rules.EnrollRequest) -> int:
        """Run the join and return the exit status. Raise MeshError if it fails."""
        if request.probe and not request.invite:
            return self._report_ca_root_fingerprint(request)
        if load_membership(self._paths) is not None and not request.dry_run:
            self._tickets.remove()
            raise errors.MeshExistsError(
                "this host already belongs to a mesh",
                hint=t"see `{Command('certmesh status')}`",
            )
        host = _validate_host_name(
            request.host or self._settings.node.name or get_short_host_name()
        )
        target = join_rules.build_join_target(request, host)
        self._deadline_ms = boottime_ms() + int(request.wait_s * 1000)
        while True:
            try:
                return self._try_each_key_holder(target, request)
            except errors.MeshError as error:
                # An unattended host joins only once, so it must outlast a slow network or clock.
                # A TOTP code would expire in the meantime.
                if target.method == "totp" or not join_rules.is_transient_error(error):
                    raise
                if boottime_ms() < self._deadline_ms:
                    self._emit_once({"kind": "retrying", "detail": error.detail})
                if self._pause(max(join_rules.RETRY_MS, error.retry_after_ms)):
                    if isinstance(error, errors.PeerUnreachableError):
                        # The local clock may be wrong, so it only explains a failure.
                        join_rules.check_clock_skew_and_invite_expiry(target, wall_clock_s(), None)
                    raise

    def _pause(self, duration_ms: int) -> bool:
        """Wait before the next request. Return True if the time is up or the process must stop."""
        left_ms = self._deadline_ms - boottime_ms()
        return left_ms <= 0 or self._wait(min(left_ms, duration_ms))

    def _emit_once(self, message: dict[str, Any]) -> None:
        """Emit a progress message, unless an earlier attempt did."""
        if message not in self._emitted:
            self._emitted.append(message)
            self._emit(message)

    def _try_each_key_holder(
        self, target: join_rules.JoinTarget, request: join_rules.EnrollRequest
    ) -> int:
        """Join through the first node in the invite that leads to the primary."""
        failures: list[errors.MeshError] = []
        for candidate in target.list_candidates():
            try:
                return self._join_through(find_ca_with_pinned_root(candidate), request)
            except errors.PinMismatchError as error:  # another mesh may have the address now
                failures.append(error)
            except errors.MeshError as error:
                if not join_rules.is_transient_error(error):
                    raise
                failures.append(error)
        # The answer of one of this mesh's nodes says more than the silence of another.
        raise min(
            failures,
            key=lambda error: (
                isinstance(error, errors.PinMismatchError),
                isinstance(error, errors.PeerUnreachableError),
            ),
        )

    def _join_through(self, ca: CAClient, request: join_rules.EnrollRequest) -> int:
        target = ca.target
        host = ca.target.host
        self._emit_once({"kind": "fingerprint", "pin": compute_sha256_fingerprint(ca.root)})
        if request.probe:
            return Exit.OK
        self._clock_warning = join_rules.check_clock_skew_and_invite_expiry(
            target, wall_clock_s(), ca.fetch_server_time()
        )
        mesh = ca.fetch_mesh_info()
        if request.dry_run:
            message = {"kind": "checked", "host": host, "mesh_id": mesh.mesh_id, "open": mesh.open}
            self._emit({**message, "pin": target.pin})
            return Exit.OK
        ticket = self._tickets.load()
        if not join_rules.is_saved_join_for_target(ticket, target):
            ticket = None
        if ticket is None and target.method == "totp" and not mesh.open:
            raise errors.EnrollmentClosedError(
                "TOTP enrollment is closed, so hosts join by invite; the code was not sent",
                hint=format_invite_hint(target.host),
            )
        return self._request_and_install_certificate(ca, ticket)

    def _report_ca_root_fingerprint(self, request: join_rules.EnrollRequest) -> int:
        address, port = join_rules.parse_ca_url(request.url)
        (url,) = build_https_urls((address,), port, "")
        self._emit(
            {
                "kind": "fingerprint",
                "pin": compute_sha256_fingerprint(fetch_unverified_root_certificate(url)),
            }
        )
        return Exit.OK

    def _request_and_install_certificate(
        self, ca: CAClient, ticket: join_rules.SavedJoinState | None
    ) -> int:
        ensure_private_directory(self._paths.data)
        store = CertificateStore(
            self._paths.certificates, ca.target.host, self._settings.renewal.keep_versions
        )
        if ticket is not None and ticket.answer is not None:
            return self._complete_join(ca, store, ticket.answer)
        csr = store.prepare_csr(ca.target.sans, reuse_s=0 if ticket is None else KEY_REUSE_S)
        if ticket is None:
            ticket = join_rules.SavedJoinState(
                pin=ca.target.pin,
                host=ca.target.host,
                method=ca.target.method,
                credential=ca.target.invite_secret_hash,
                secret=secrets.token_hex(TICKET_SECRET_BYTES),
                nonce=secrets.token_hex(NONCE_BYTES),
            )
            self._tickets.save(ticket)
        answer = self._submit_or_poll_join_request(ca, ticket, csr)
        if answer.issued is None:
            ticket = msgspec.structs.replace(ticket, ticket_id=answer.ticket_id)
            self._tickets.save(ticket)
            self._emit_pending_approval_message(ticket, csr, answer)
            answer = self._wait_for_approval(ca, ticket, answer)
        if answer.issued is None:
            self._emit({"kind": "waiting", "host": ticket.host, "ticket_id": ticket.ticket_id})
            return Exit.WAITING
        self._tickets.save(msgspec.structs.replace(ticket, answer=answer))
        return self._complete_join(ca, store, answer)

    def _submit_or_poll_join_request(
        self, ca: CAClient, ticket: join_rules.SavedJoinState, csr: bytes
    ) -> JoinAnswer:
        """Submit the join request, or poll its status if it was already submitted."""
        if ticket.ticket_id:
            return self._poll_join_status(ca, ticket)
        try:
            return ca.join(
                join_rules.build_join_request_body(
                    ca.target, ticket, csr, self._build_advertised_endpoint(ca.target)
                )
            )
        except errors.MeshError as error:
            if join_rules.is_permanent_rejection(error):
                self._tickets.remove()
            raise

    def _wait_for_approval(
        self, ca: CAClient, ticket: join_rules.SavedJoinState, answer: JoinAnswer
    ) -> JoinAnswer:
        """Poll until the certificate is issued, the time is up, or the process is stopped."""
        while answer.issued is None:
            if self._pause(join_rules.clamp_poll_interval_ms(answer.retry_after_ms)):
                break
            try:
                answer = self._poll_join_status(ca, ticket)
            except errors.MeshError as error:
                # With a reusable invite, `run` looks for the new primary and resumes there.
                if ca.target.pattern or not join_rules.is_transient_error(error):
                    raise
        return answer

    def _poll_join_status(self, ca: CAClient, ticket: join_rules.SavedJoinState) -> JoinAnswer:
        try:
            return ca.poll(ticket.ticket_id, ticket.secret)
        except errors.MeshError as error:
            if join_rules.does_error_invalidate_join_ticket(error):
                self._tickets.remove()
            raise

    def _emit_pending_approval_message(
        self, ticket: join_rules.SavedJoinState, csr: bytes, answer: JoinAnswer
    ) -> None:
        spki = get_spki_der(x509.load_der_x509_csr(csr))
        phrase = derive_verification_words(spki, ticket.pin, ticket.nonce, load_wordlist())
        message = {"kind": "pending", "host": ticket.host, "ticket_id": ticket.ticket_id}
        self._emit_once(
            {
                **message,
                "words": phrase,
                **({"approval_reason": answer.approval_reason} if answer.approval_reason else {}),
                "retry_after_ms": join_rules.clamp_poll_interval_ms(answer.retry_after_ms),
            }
        )

    def _complete_join(self, ca: CAClient, store: CertificateStore, answer: JoinAnswer) -> int:
        """Install the certificate, write the membership, and test it with a mutual TLS request."""
        issued = answer.issued
        assert issued is not None, "the response must contain a certificate"
        if issued.root != ca.root:
            raise errors.PinMismatchError(
                "the root certificate in the CA's response does not match the pin"
            )
        store.install(issued.leaf, issued.issuing, ca.root, cross=issued.cross)
        root_pem = x509.load_der_x509_certificate(ca.root).public_bytes(Encoding.PEM).decode()
        membership = join_rules.build_membership(
            answer, ca.target, root_pem, ca.get_primary_endpoint()
        )
        write_atomic(self._paths.membership, encode_with_checksum(membership))
        self._tickets.remove()
        warnings = {
            ProblemCode.CLOCK_SKEWED: self._clock_warning,
            ProblemCode.NODE_CONNECTION_FAILED: self._test_mtls_connection_to_primary(membership),
        }
        problems = [build_warning(code, text) for code, text in warnings.items() if text]
        self._emit(_build_join_success_message(membership, answer, problems))
        return Exit.OK

    def _test_mtls_connection_to_primary(self, membership: Membership) -> str:
        """Call the primary with the new certificate. Return a warning, or "" on success."""
        try:
            with PeerSession(self._paths, membership, timeout_s=PROOF_TIMEOUT_S) as session:
                call_route(session, membership.primary, mesh_routes.WHOAMI, None)
        except errors.MeshError as error:
            return f"the certificate is installed, but a test connection failed: {error.detail}"
        return ""

    def _build_advertised_endpoint(self, target: join_rules.JoinTarget) -> NodeEndpoint:
        """Return the addresses and ports that this host will advertise."""
        listen = self._settings.listen
        source_addresses = tuple(filter(None, (find_local_source_address(target),)))
        listeners = (listen.mesh, listen.enroll)
        configured = self._settings.node.addresses
        return NodeEndpoint(
            host=target.host,
            addresses=choose_advertised_addresses(configured, listeners, source_addresses),
            enroll_port=join_rules.parse_port(listen.enroll, join_rules.ENROLL_PORT),
            mesh_port=join_rules.parse_port(listen.mesh, join_rules.MESH_PORT),
            server_name=target.host,
        )


def get_short_host_name() -> str:
    """Return the first label of this machine's hostname, in lowercase."""
    return socket.gethostname().lower().partition(".")[0]


def _validate_host_name(host: str) -> str:
    """Validate the host name before it is used as a directory name or sent to the CA."""
    if not is_dns_name(host):
        raise errors.NameNotAllowedError(
            f"invalid host name {host[:64]!r}; nothing was sent",
            hint="use a DNS name such as nas: set --node-name for a TOTP join, or "
            "create a new invite",
        )
    return host


def _build_join_success_message(
    membership: Membership, answer: JoinAnswer, problems: list[Problem]
) -> dict[str, Any]:
    assert answer.issued is not None, "checked by the caller"
    message = {
        "kind": "joined",
        "host": membership.host,
        "serial": answer.issued.serial,
        "not_after": answer.issued.not_after,
        "member_id": membership.member_id,
        "mesh": membership.mesh_name,
        "pin": membership.pin,
        "server_name": membership.server_name,
    }
    warning = "; ".join(list_texts(problems))
    listed = [{"code": one.code, "text": one.text, "subject": one.subject} for one in problems]
    return {**message, "warning": warning, "problems": listed} if problems else message
