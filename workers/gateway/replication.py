"""Mutual TLS routes between CA key holders: replication, key transfers and relayed requests."""

from broker.wire.authority import key_slots
from broker.wire.base import Ack
from broker.wire.certificates.acme import ACMERelayBody, HandleRelayedACMERequest, RelayedACMEReply
from broker.wire.cluster import forwarding
from broker.wire.cluster import replication as wire
from broker.wire.cluster.twins import TwinAnswer, TwinProbe, TwinReport
from broker.wire.revocation.reports import ReportRevocations, RevocationProof, RevocationsAdopted
from workers.gateway.request_rules import OCTET_STREAM, build_journal_page_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    make_json_response,
)

SIGNING_TIMEOUT_MS = 10_000
MERGE_TIMEOUT_MS = 30_000
FORWARD_TIMEOUT_MS = 30_000
FORWARD_BODY_BYTES = forwarding.ENVELOPE_BYTES_MAX * 4 // 3 + 1024
GOSSIP_BODY_BYTES = 32_768
"""Fits eight signed heartbeats and a signed journal head.

It overrides the configured body limit, which must not be able to break failover.
"""
MERGE_BODY_BYTES = 1_052_672
"""The largest journal page in base64, plus the surrounding JSON."""


def _build_read_journal_request(request: HTTPRequest) -> wire.ReadJournal:
    body = request.get_typed_body(wire.JournalLongPollBody)
    return wire.ReadJournal(peer=request.peer, locator=body.locator, wait_ms=body.wait_ms)


def _get_long_poll_wait_ms(request: HTTPRequest) -> int:
    """Return how long a standby's journal request may wait for new entries."""
    return request.get_typed_body(wire.JournalLongPollBody).wait_ms


def _build_merge_journal_entries_request(request: HTTPRequest) -> wire.MergeUnreplicatedEntries:
    """Build the broker request that merges a former primary's entries after a split brain."""
    body = request.get_typed_body(wire.MergeUnreplicatedEntriesBody)
    return wire.MergeUnreplicatedEntries(peer=request.peer, page=body.page, proof=body.proof)


def _build_fetch_ca_key_request(request: HTTPRequest) -> wire.FetchCAKey:
    body = request.get_typed_body(wire.FetchCAKeyBody)
    return wire.FetchCAKey(
        peer=request.peer,
        public_key=body.public_key,
        pin=body.pin,
        proof=body.proof,
        holder_key=body.holder_key,
    )


def _build_store_key_share_request(request: HTTPRequest) -> key_slots.StoreKeyShare:
    body = request.get_typed_body(key_slots.StoreKeyShareBody)
    return key_slots.StoreKeyShare(peer=request.peer, slot_id=body.slot_id, half=body.half)


def _build_fetch_key_share_request(request: HTTPRequest) -> key_slots.FetchKeyShare:
    return key_slots.FetchKeyShare(
        peer=request.peer, slot_id=request.get_typed_body(key_slots.KeyShareRequestBody).slot_id
    )


def _build_relayed_acme_request(request: HTTPRequest) -> HandleRelayedACMERequest:
    return HandleRelayedACMERequest(
        peer=request.peer, question=request.get_typed_body(ACMERelayBody).question
    )


async def _handle_forwarded(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    body = request.get_typed_body(forwarding.ForwardBody)
    reply = await broker.ask(
        forwarding.HandleForwardedRequest(request.peer, body.envelope, body.proof),
        forwarding.ForwardedReply,
        timeout_ms=FORWARD_TIMEOUT_MS,
        request_id=body.request_id,
    )
    return make_json_response(reply)


REPLICA_ROUTES = (
    Route(
        method="POST",
        path="/v1/replica/events",
        summary="Fetch journal entries after the standby's position (long poll).",
        body=wire.JournalLongPollBody,
        body_bytes=GOSSIP_BODY_BYTES,
        build_request=_build_read_journal_request,
        reply=wire.JournalPageReply,
        render=build_journal_page_response,
        media=OCTET_STREAM,
        defer=_get_long_poll_wait_ms,
    ),
    Route(
        method="POST",
        path="/v1/replica/adopt",
        summary="Submit the entries that a former primary wrote during a partition.",
        body=wire.MergeUnreplicatedEntriesBody,
        body_bytes=MERGE_BODY_BYTES,
        build_request=_build_merge_journal_entries_request,
        reply=wire.MergeUnreplicatedEntriesReply,
        timeout_ms=MERGE_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/revocations",
        summary="Submit a signed bundle or CRL with revocations that the primary has lost.",
        body=RevocationProof,
        body_bytes=MERGE_BODY_BYTES,
        build_request=lambda request: ReportRevocations(
            request.peer, request.get_typed_body(RevocationProof)
        ),
        reply=RevocationsAdopted,
        timeout_ms=MERGE_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/twin",
        summary="Exchange reports and trust bundles with a copy of this key holder's disk.",
        body=TwinReport,
        body_bytes=MERGE_BODY_BYTES,
        build_request=lambda request: TwinProbe(request.peer, request.get_typed_body(TwinReport)),
        reply=TwinAnswer,
        timeout_ms=MERGE_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/standby/accept",
        summary="Fetch a CA key, encrypted to the one-time key of a nominee or standby.",
        body=wire.FetchCAKeyBody,
        build_request=_build_fetch_ca_key_request,
        reply=wire.EncryptedCAKeyPackage,
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/standby/ready",
        summary="Report that a nominee has received and verified the CA key.",
        build_request=lambda request: wire.ReportStandbyReady(peer=request.peer),
        reply=Ack,
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path="/v1/unlock/keep",
        summary="Store a key holder's share of a slot secret on this host.",
        body=key_slots.StoreKeyShareBody,
        build_request=_build_store_key_share_request,
        reply=Ack,
    ),
    Route(
        method="POST",
        path="/v1/unlock/ask",
        summary="Retrieve the caller's key share to unlock its CA key. Denied once it is revoked.",
        body=key_slots.KeyShareRequestBody,
        build_request=_build_fetch_key_share_request,
        reply=key_slots.KeyShareReply,
    ),
    Route(
        method="POST",
        path="/v1/acme/relay",
        summary="Relay an ACME request from a standby to the primary.",
        body=ACMERelayBody,
        build_request=_build_relayed_acme_request,
        reply=RelayedACMEReply,
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    Route(
        method="POST",
        path=forwarding.FORWARD_PATH,
        summary="Forward an admin API request from a standby to the primary.",
        body=forwarding.ForwardBody,
        body_bytes=FORWARD_BODY_BYTES,
        serve=_handle_forwarded,
        reply=forwarding.ForwardedReply,
    ),
)
