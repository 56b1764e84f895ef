"""Generates broker requests for crash tests and checks that acknowledged ones are durable.

Requests are generated from a seed. Each keeps its ID across broker restarts until it is answered,
and some answered requests are resent. After every crash, the ledger on disk is compared with the
replies.
"""

import hashlib
import secrets
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from broker.common.errors import map_error_codes_to_classes
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import JournalHead
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.codec import decode_journal_record, encode
from broker.wire.hosts.enrollment import CreateInvite, JoinAnswer
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from broker.wire.journal.facts import (
    APITokenCreated,
    CertificateIssued,
    CertificateRenewed,
    InviteCreated,
    MemberJoined,
    MemberRevoked,
)
from broker.wire.messages import ReplyEnvelope
from broker.wire.people.tokens import CreateToken
from tests.support.mesh.in_process_broker import (
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)

RESEND_PROBABILITY = 0.1
"""Probability of resending a request that was already answered."""
INVITES_OPEN_MAX = 40

_RETRYABLE_CODES = {
    code.value for code, kind in map_error_codes_to_classes().items() if kind.retryable
}

LedgerCheck = Callable[[Ledger], bool]


@dataclass
class TrackedRequest:
    """One request, its reply, and a check of what the ledger must contain once it is answered."""

    request_id: bytes
    service: Service
    request: Request
    learn: Callable[[Reply], LedgerCheck]
    answer: bytes = b""
    holds: LedgerCheck | None = None


@dataclass
class _InvitedHost:
    """A host that the crash test has invited, with its invite secret, CSR and join reply."""

    name: str
    secret: str
    csr: bytes
    answer: JoinAnswer | None = None


@dataclass
class RequestTracker:
    """Tracks all requests sent while a broker is repeatedly killed.

    Attributes:
        rng: Chooses the next request.
        open: Requests without a reply yet, oldest first.
        acknowledged: Requests that succeeded.
        violations: Descriptions of violated guarantees; empty if there were none.
    """

    rng: Random
    open: dict[bytes, TrackedRequest] = field(default_factory=dict)
    acknowledged: list[TrackedRequest] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    refused: Counter[str] = field(default_factory=Counter)
    _invited: list[_InvitedHost] = field(default_factory=list)
    _members: list[_InvitedHost] = field(default_factory=list)
    _number: int = 0
    _read: int = 0
    _checked: int = 0
    _head: JournalHead | None = None
    _seen: set[tuple[str, str]] = field(default_factory=set)

    def generate_next_request(self) -> TrackedRequest:
        """Generate the next request, or occasionally return an answered one to resend."""
        if self.acknowledged and self.rng.random() < RESEND_PROBABILITY:
            return self.rng.choice(self.acknowledged)
        kinds = [self._make_invite_request, self._make_token_request]
        if self._invited:
            kinds += [self._make_join_request] * 3
        if len(self._members) > 3:
            kinds += [
                self._make_renewal_request,
                self._make_renewal_request,
                self._make_revocation_request,
            ]
        tracked = self.rng.choice(kinds)()
        self.open[tracked.request_id] = tracked
        return tracked

    def record_reply(self, answer: ReplyEnvelope) -> None:
        """Record a reply; a repeated reply must be byte for byte the same as the first."""
        encoded = encode(answer)[1]
        tracked = self.open.pop(answer.request_id, None)
        if tracked is None:
            self._check_repeated_reply(answer, encoded)
        elif isinstance(answer.reply, ErrorReply):
            self.refused[f"{type(tracked.request).__name__}: {answer.reply.detail[:60]}"] += 1
            if not self._is_expected_error(tracked.request, answer.reply):
                self.violations.append(f"{tracked.request} was rejected: {answer.reply}")
        else:
            tracked.answer, tracked.holds = encoded, tracked.learn(answer.reply)
            self.acknowledged.append(tracked)

    def check_ledger_against_replies(self, ledger: Ledger, *, all_of_them: bool = False) -> None:
        """Check the ledger against the replies received since the last call, or against all.

        The previous head must still be in the journal. The hash chain then proves that the earlier
        rows, and so the earlier acknowledgments, are intact.
        """
        rows, _head, first_bad, detail = ledger.verify_chain()
        if first_bad is not None:
            self.violations.append(f"the chain breaks at row {first_bad} of {rows}: {detail}")
        if tables := ledger.find_corrupt_derived_tables():
            self.violations.append(f"tables do not match a replay of the journal: {tables}")
        if self._head is not None and not ledger.has_journal_entry_including_merged(
            self._head.sequence, self._head.hash
        ):
            self.violations.append(f"the journal lost row {self._head.sequence}, seen before")
        self._head = ledger.head
        for tracked in self.acknowledged[0 if all_of_them else self._checked :]:
            if tracked.holds is not None and not tracked.holds(ledger):
                self.violations.append(f"acknowledged and lost: {tracked.request}")
        self._checked = len(self.acknowledged)
        self._check_no_duplicates(ledger)

    def _is_expected_error(self, request: Request, fault: ErrorReply) -> bool:
        """Return whether the error is transient or rejects the renewal of a revoked member.

        No other rejection is valid, because all names are new and all referenced members exist.
        """
        if isinstance(request, RenewCallerCertificate) and fault.code == "revoked":
            return request.peer.host not in {host.name for host in self._members}
        return fault.code in _RETRYABLE_CODES

    def _check_repeated_reply(self, answer: ReplyEnvelope, encoded: bytes) -> None:
        for tracked in self.acknowledged:
            if tracked.request_id == answer.request_id and tracked.answer != encoded:
                self.violations.append(
                    f"different replies for one request ID: {tracked.request} -> {answer.reply}"
                )

    def _check_no_duplicates(self, ledger: Ledger) -> None:
        while rows := ledger.list_audit_rows(self._read, 500):
            self._read = rows[-1].sequence
            for row in rows:
                for key in _get_unique_record_ids(decode_journal_record(row.payload)):
                    if key in self._seen:
                        self.violations.append(f"row {row.sequence} duplicates {key}")
                    self._seen.add(key)

    def _new_tracked_request(
        self, service: Service, request: Request, learn: Callable[..., LedgerCheck]
    ) -> TrackedRequest:
        return TrackedRequest(secrets.token_bytes(16), service, request, learn)

    def _make_invite_request(self) -> TrackedRequest:
        self._number += 1
        host = _InvitedHost(f"h{self._number}", secrets.token_urlsafe(16), b"")
        host.csr = make_csr(host.name)
        invite_id = hashlib.sha256(host.secret.encode()).hexdigest()

        def on_reply(_reply: Reply) -> LedgerCheck:
            if len(self._invited) < INVITES_OPEN_MAX:
                self._invited.append(host)
            return lambda ledger: ledger.invite(invite_id) is not None

        return self._new_tracked_request(
            Service.CONSOLE, CreateInvite(invite_id, host.name, (), 3600, "root"), on_reply
        )

    def _make_token_request(self) -> TrackedRequest:
        self._number += 1
        token_id = secrets.token_hex(32)
        request = CreateToken(token_id, f"t{self._number}", ("read",), 3600, "root")
        return self._new_tracked_request(
            Service.CONSOLE,
            request,
            lambda _reply: lambda ledger: ledger.token(token_id) is not None,
        )

    def _make_join_request(self) -> TrackedRequest:
        host = self._invited.pop(self.rng.randrange(len(self._invited)))

        def on_reply(reply: Reply) -> LedgerCheck:
            assert isinstance(reply, JoinAnswer), reply
            host.answer = reply
            self._members.append(host)
            return partial(_ledger_has_certificate, get_issued_certificate(reply).serial)

        request = make_join_request(host.name, host.csr, invite_secret=host.secret)
        return self._new_tracked_request(Service.GATEWAY, request, on_reply)

    def _make_renewal_request(self) -> TrackedRequest:
        host = self.rng.choice(self._members)
        assert host.answer is not None
        peer = peer_from_certificate(get_issued_certificate(host.answer), host.name)

        def on_reply(reply: Reply) -> LedgerCheck:
            assert isinstance(reply, RenewalAnswer), reply
            return partial(_ledger_has_certificate, reply.issued.serial)

        request = RenewCallerCertificate(peer=peer, csr=make_csr(host.name))
        return self._new_tracked_request(Service.GATEWAY, request, on_reply)

    def _make_revocation_request(self) -> TrackedRequest:
        host = self._members.pop(self.rng.randrange(len(self._members)))
        assert host.answer is not None
        member_id = host.answer.member_id
        request = RevokeMember(host.name, "lost", "root")
        return self._new_tracked_request(
            Service.CONSOLE,
            request,
            lambda _reply: lambda ledger: member_id in set(ledger.revoked_members()),
        )


def _ledger_has_certificate(serial: str, ledger: Ledger) -> bool:
    return ledger.certificate(serial) is not None


def _get_unique_record_ids(fact: object) -> list[tuple[str, str]]:
    """Return the identifiers in this journal record that may occur only once in the journal."""
    match fact:
        case InviteCreated(invite_id=name):
            return [("invite", name)]
        case APITokenCreated(token_id=name):
            return [("token", name)]
        case MemberJoined(member_id=name, host=host):
            return [("member", name), ("host", host)]
        case MemberRevoked(member_id=name):
            return [("revocation", name)]
        case CertificateIssued() | CertificateRenewed():
            return [("serial", fact.serial), ("key", fact.key_hash)]
        case _:
            return []
