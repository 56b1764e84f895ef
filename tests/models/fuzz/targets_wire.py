"""Fuzz targets for wire formats: frames, journal records and pages, invites, peer responses."""

import base64
import contextlib
import zlib

import msgspec

from broker.cli.api.client import build_error_from_response
from broker.cli.commands.audit.export import encode_export_line, read_audit_export_entries
from broker.common.errors import MeshError
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.replication.logic.pages import (
    compress_journal_page,
    decompress_journal_page,
    pack_unreplicated_entries,
    unpack_unreplicated_entries,
)
from broker.server.engine.core.logic.lockout import FailedAttemptLimiter
from broker.server.engine.processes.logic.remote import (
    DOMAIN,
    MECHANISM,
    VERSION,
    MalformedZAPRequestError,
    parse_zap_request,
)
from broker.server.rules.policy.renewal_schedule import RenewalRateLimiter
from broker.wire import codec
from broker.wire.authority.key_slots import KeyShareReply
from broker.wire.base import Body, Message
from broker.wire.cluster.audit import AuditLogEntry
from broker.wire.cluster.failover_probes import HelloAnswer
from broker.wire.cluster.replication import (
    EncryptedCAKeyPackage,
    JournalPage,
    JournalPosition,
    MergeUnreplicatedEntriesReply,
    ReplicatedJournalEntry,
    UnreplicatedEntryBatch,
    UnreplicatedJournalEntry,
)
from broker.wire.cluster.signed_statements import SignedJournalHead
from broker.wire.hosts.enrollment import JoinAnswer, PublicMeshInfoReply
from broker.wire.hosts.invite import PREFIX, decode_invite, encode_invite
from broker.wire.hosts.renewal import CertificateInstallReply, RekeyCSRReply, RenewalAnswer
from broker.wire.hosts.roster import HeartbeatAnswer, TrustBundleReply
from broker.wire.journal.hash_chain import (
    GENESIS,
    decode_record_fields_for_display,
    row_hash,
    verify_audit_export,
)
from broker.wire.mesh_api import InviteTicket, ProblemDocument
from contrib.generate.golden import load_golden_encodings
from tests.models.fuzz.scratch import write_scratch_file
from tests.models.fuzz.target import FuzzTarget
from tests.support.sample_messages import make_sample_message
from workers.notify.message_formats import NotificationSendError
from workers.notify.responses import check_http_response
from workers.roster_sync.polling import check_trust_bundle_format
from workers.shared.peers.transport import decode_json_response, parse_error_response

PEER_RESPONSES: tuple[type[Message | Body], ...] = (
    MergeUnreplicatedEntriesReply,
    TrustBundleReply,
    KeyShareReply,
    HeartbeatAnswer,
    HelloAnswer,
    CertificateInstallReply,
    JoinAnswer,
    EncryptedCAKeyPackage,
    PublicMeshInfoReply,
    RekeyCSRReply,
    RenewalAnswer,
)
"""The response types that a node decodes from its peers."""

FRAME_SEPARATOR = b"\xfe|"
"""Separates the frames of one message, for targets that take several frames."""


def split_into_zmq_frames(data: bytes) -> list[bytes]:
    """Split a fuzz input into ZeroMQ frames."""
    return data.split(FRAME_SEPARATOR)


def _get_golden_encodings_of_kind(kind: str) -> tuple[bytes, ...]:
    return tuple(
        body
        for name, body in sorted(load_golden_encodings().items())
        if name.startswith(f"{kind}/")
    )


def _fuzz_broker_call_body(data: bytes) -> None:
    frames = [codec.VERSION_FRAME, data]
    codec.extract_request_id(frames)
    codec.decode_request_envelope(frames)


def _fuzz_broker_call_frames(data: bytes) -> None:
    codec.extract_request_id(split_into_zmq_frames(data))
    codec.decode_request_envelope(split_into_zmq_frames(data))


def _fuzz_invite_text(data: bytes) -> None:
    # Decode like a command-line argument, which may contain invalid UTF-8.
    decode_invite(data.decode(errors="surrogateescape"))


def _fuzz_invite_payload(data: bytes) -> None:
    decode_invite(PREFIX + base64.urlsafe_b64encode(data).decode().rstrip("="))


def _make_sample_journal_entry() -> ReplicatedJournalEntry:
    return ReplicatedJournalEntry(
        term=3,
        at=UnixSeconds(1_780_000_000),
        node="atlas",
        incarnation="0a",
        actor="gateway",
        event="member.added",
        payload=_get_golden_encodings_of_kind("fact")[0],
    )


def _sample_journal_page() -> bytes:
    head = SignedJournalHead(body=b"\x80", signature=bytes(70))
    return compress_journal_page(
        JournalPage(
            JournalPosition(4, "00" * 32),
            (_make_sample_journal_entry(), _make_sample_journal_entry()),
            head,
            7,
        )
    )


def _sample_unreplicated_entries_page() -> bytes:
    return pack_unreplicated_entries(
        UnreplicatedEntryBatch(
            (UnreplicatedJournalEntry(5, "11" * 32, _make_sample_journal_entry()),)
        )
    )


def _fuzz_decompressed_journal_page(data: bytes) -> None:
    decompress_journal_page(zlib.compress(data, 1))


def _fuzz_decompressed_unreplicated_entries(data: bytes) -> None:
    unpack_unreplicated_entries(zlib.compress(data, 1))


def _fuzz_audit_export(data: bytes) -> None:
    verify_audit_export(read_audit_export_entries(write_scratch_file(data, "trail.ndjson")))


def _sample_audit_export_line() -> bytes:
    payload = _get_golden_encodings_of_kind("fact")[0]
    bare = (1, 3, UnixSeconds(1_780_000_000), "atlas", "0a", "gateway")
    event = codec.decode_journal_record(payload).__struct_config__.tag
    digest = row_hash(GENESIS, (*bare, event, payload))
    return encode_export_line(
        AuditLogEntry(
            sequence=1,
            term=3,
            at=bare[2],
            node="atlas",
            incarnation="0a",
            actor="gateway",
            event=str(event),
            payload=payload,
            fields=decode_record_fields_for_display(payload),
            previous_hash=GENESIS.hex(),
            hash=digest.hex(),
        )
    )


def _fuzz_peer_response(data: bytes) -> None:
    for kind in PEER_RESPONSES:
        with contextlib.suppress(MeshError):
            decode_json_response(data, kind)


def _fuzz_problem_document(data: bytes) -> None:
    parse_error_response(404, data, "5")
    build_error_from_response(404, data, "5")


def _fuzz_retry_after_header(data: bytes) -> None:
    text = data.decode("latin-1")
    parse_error_response(429, msgspec.json.encode(make_sample_message(ProblemDocument)), text)
    build_error_from_response(429, msgspec.json.encode(make_sample_message(ProblemDocument)), text)
    with contextlib.suppress(NotificationSendError):
        check_http_response(429, text, data, 0)


def _fuzz_zap_request(data: bytes) -> None:
    parse_zap_request(split_into_zmq_frames(data))


def _sample_zap_frames() -> bytes:
    return FRAME_SEPARATOR.join((VERSION, b"1", DOMAIN, b"10.0.0.7", b"", MECHANISM, bytes(32)))


def _fuzz_saved_attempt_limits(data: bytes) -> None:
    limiter = FailedAttemptLimiter(5, 60_000)
    limiter.restore(data, Millis(10_000), UnixSeconds(1_780_000_000))
    limiter.restore(data, Millis(10_000), UnixSeconds(1_780_009_999))


def _fuzz_saved_renewal_limits(data: bytes) -> None:
    limiter = RenewalRateLimiter()
    limiter.restore(data, Millis(10_000), UnixSeconds(1_780_000_000))


def _sample_peer_responses() -> tuple[bytes, ...]:
    return tuple(msgspec.json.encode(make_sample_message(kind)) for kind in PEER_RESPONSES)


_LIMITS = {"at": 1_780_000_000, "tables": {"code": {"10.0.0.7": (3, 900)}}, "closed_ms": 70}
_RENEWAL_LIMITS = {"at": 1_780_000_000, "gone_ms": {"0a": 7_000, "own": 1}}

WIRE_TARGETS = (
    FuzzTarget(
        "call", _fuzz_broker_call_body, lambda: _get_golden_encodings_of_kind("call"), "msgpack"
    ),
    FuzzTarget(
        "answer",
        lambda raw: codec.decode_reply_envelope([codec.VERSION_FRAME, raw]),
        lambda: _get_golden_encodings_of_kind("answer"),
        "msgpack",
    ),
    FuzzTarget(
        "event",
        lambda raw: codec.decode_event([codec.VERSION_FRAME, raw]),
        lambda: _get_golden_encodings_of_kind("event"),
        "msgpack",
    ),
    FuzzTarget(
        "fact",
        decode_record_fields_for_display,
        lambda: _get_golden_encodings_of_kind("fact"),
        "msgpack",
    ),
    FuzzTarget(
        "frames",
        _fuzz_broker_call_frames,
        lambda: (
            FRAME_SEPARATOR.join((codec.VERSION_FRAME, _get_golden_encodings_of_kind("call")[0])),
        ),
    ),
    FuzzTarget(
        "invite",
        _fuzz_invite_text,
        lambda: (encode_invite(make_sample_message(InviteTicket)).encode(),),
        "text",
    ),
    FuzzTarget(
        "ticket",
        _fuzz_invite_payload,
        lambda: (msgspec.json.encode(make_sample_message(InviteTicket)),),
        "json",
    ),
    FuzzTarget("page", decompress_journal_page, lambda: (_sample_journal_page(),)),
    FuzzTarget(
        "page-inside",
        _fuzz_decompressed_journal_page,
        lambda: (zlib.decompress(_sample_journal_page()),),
        "msgpack",
    ),
    FuzzTarget(
        "orphans", unpack_unreplicated_entries, lambda: (_sample_unreplicated_entries_page(),)
    ),
    FuzzTarget(
        "orphans-inside",
        _fuzz_decompressed_unreplicated_entries,
        lambda: (zlib.decompress(_sample_unreplicated_entries_page()),),
        "msgpack",
    ),
    FuzzTarget(
        "trail",
        _fuzz_audit_export,
        lambda: (_sample_audit_export_line(), _sample_audit_export_line() * 2),
        "json",
    ),
    FuzzTarget("peer-answer", _fuzz_peer_response, _sample_peer_responses, "json"),
    FuzzTarget(
        "problem",
        _fuzz_problem_document,
        lambda: (msgspec.json.encode(make_sample_message(ProblemDocument)),),
        "json",
    ),
    FuzzTarget(
        "retry-after",
        _fuzz_retry_after_header,
        lambda: (b"5", b"-1", "٣".encode(), b"Wed, 21 Oct 2026 07:28:00 GMT"),
        "text",
        bytes_max=65_536,
    ),
    FuzzTarget(
        "bundle-octets",
        check_trust_bundle_format,
        lambda: _get_golden_encodings_of_kind("body"),
        "msgpack",
    ),
    FuzzTarget(
        "zap",
        _fuzz_zap_request,
        lambda: (_sample_zap_frames(),),
        expected_errors=(MalformedZAPRequestError,),
    ),
    FuzzTarget(
        "saved-limits",
        _fuzz_saved_attempt_limits,
        lambda: (msgspec.msgpack.encode(_LIMITS),),
        "msgpack",
    ),
    FuzzTarget(
        "saved-pace",
        _fuzz_saved_renewal_limits,
        lambda: (msgspec.msgpack.encode(_RENEWAL_LIMITS),),
        "msgpack",
    ),
)
