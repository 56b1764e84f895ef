"""Fuzz the broker's request handlers, with a real ledger and real keys.

Every input that decodes is dispatched, so well-formed but nonsensical values reach the handlers,
the journal and the tables derived from it. One mesh per process receives all inputs. Every error
must be returned as an error reply, and the journal must still verify at the end.
"""

import functools
import hashlib
import secrets
from typing import Any, cast

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec

from broker.server.engine.core.dispatch import IncomingMessage
from broker.wire import codec
from broker.wire.authority.ca import (
    ReissueIssuingCertificate,
    RenewIssuingCertificate,
    UnlockAuthority,
)
from broker.wire.authority.key_slots import AddKeySlot, RemoveKeySlot, UnlockWithTOTP
from broker.wire.authority.rollover import FinishRollover, StartRollover
from broker.wire.base import ErrorReply, Request
from broker.wire.cluster.backup import TakeBackup
from broker.wire.cluster.failover import PromoteNode, StepDown
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer
from broker.wire.hosts.renewal import RenewCallerCertificate
from broker.wire.hosts.roster import LeaveMesh, RecordHeartbeat, RevokeMember, WhoAmI
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope, RequestEnvelope
from contrib.generate.golden import REQUEST_ID
from tests.models.fuzz.scratch import get_scratch_dir
from tests.models.fuzz.target import FuzzTarget
from tests.support.allowed import ALLOWED
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.sample_messages import REQUESTS, make_sample_message

BACKGROUND_REQUESTS: frozenset[type[Request]] = frozenset(
    {
        AddKeySlot,
        FinishRollover,
        RemoveKeySlot,
        ReissueIssuingCertificate,
        RenewIssuingCertificate,
        StartRollover,
        TakeBackup,
        UnlockAuthority,
        UnlockWithTOTP,
    }
)
"""Skipped because they run in background threads or processes that this target does not wait
for."""
DESTRUCTIVE_REQUESTS: frozenset[type[Request]] = frozenset(
    {LeaveMesh, PromoteNode, RevokeMember, StepDown}
)
"""Skipped because the mesh would reject all later requests."""
HOST = "nas"


@functools.cache
def get_shared_broker() -> tuple[InProcessBroker, dict[Service, bytes], Any]:
    """Return a broker with one member, a worker identity per service, and the member's `Peer`."""
    home = get_scratch_dir() / "office"
    home.mkdir(mode=0o700)
    broker = InProcessBroker.create_with_new_mesh(home)
    secret = "x" * 22
    invite = CreateInvite(
        secret_hash=hashlib.sha256(secret.encode()).hexdigest(),
        host=HOST,
        sans=(),
        ttl_s=9000,
        operator="ann",
    )
    broker.ask(Service.CONSOLE, invite, InviteView)
    key = ec.generate_private_key(ec.SECP256R1())
    join = make_join_request(HOST, make_csr(HOST, key=key), invite_secret=secret)
    issued = get_issued_certificate(broker.ask(Service.GATEWAY, join, JoinAnswer))
    workers = {service: broker.register_worker(service) for service in Service}
    return broker, workers, peer_from_certificate(issued, HOST)


def fuzz_broker_dispatch(data: bytes) -> None:
    """Decode a call and dispatch it as a worker that is allowed to send it."""
    call = codec.decode_request_envelope([codec.VERSION_FRAME, data])
    kind = type(call.request)
    if kind in BACKGROUND_REQUESTS or kind in DESTRUCTIVE_REQUESTS:
        return
    broker, workers, _ = get_shared_broker()
    service = next(
        (one for one in Service if kind in ALLOWED.get(one, frozenset())), Service.CONSOLE
    )
    fresh = msgspec.structs.replace(call, request_id=secrets.token_bytes(16))
    incoming = IncomingMessage(cast("Any", None), workers[service], codec.encode(fresh))
    batch = broker.dispatcher.start_request_batch()
    entry = broker.dispatcher.dispatch(batch, incoming)
    outgoing = [] if entry is None else [entry]
    broker.dispatcher.finish(batch, outgoing)
    for one in outgoing:
        # A reply that the client cannot decode would look like a broker outage.
        codec.decode_reply_envelope(codec.encode(ReplyEnvelope(fresh.request_id, one.reply)))
        if isinstance(one.reply, ErrorReply):
            assert one.reply.code != "internal", one.reply
            assert one.reply.detail, one.reply


def _build_seed_inputs() -> tuple[bytes, ...]:
    peer = get_shared_broker()[2]
    known: tuple[Request, ...] = (
        WhoAmI(peer),
        RenewCallerCertificate(peer=peer, csr=make_csr(HOST)),
        make_join_request("birch", make_csr("birch"), invite_secret="y" * 22),
        make_join_request("birch", make_csr("birch"), totp_code="123456"),
        msgspec.structs.replace(make_sample_message(RecordHeartbeat), peer=peer),
    )
    usual = [
        cast("Request", _replace_request_peer(make_sample_message(kind), peer)) for kind in REQUESTS
    ]
    return tuple(
        codec.encode(RequestEnvelope(REQUEST_ID, 5000, cast("Any", request)))[1]
        for request in (*known, *usual)
        if type(request) not in BACKGROUND_REQUESTS | DESTRUCTIVE_REQUESTS
    )


def _replace_request_peer(request: Any, peer: Any) -> Any:
    names = type(request).__struct_fields__
    return msgspec.structs.replace(request, peer=peer) if "peer" in names else request


def get_journal_verification_error() -> str:
    """Return the journal's verification error, or "" if it is intact."""
    return get_shared_broker()[0].ledger.verify_chain()[3]


BROKER_TARGETS = (
    FuzzTarget("broker", fuzz_broker_dispatch, _build_seed_inputs, "msgpack", bytes_max=262_144),
)
