"""Golden bytes: the wire encoding of every message when it was first released.

After adding a message, run `python -m contrib.generate.golden`. It appends missing entries to
`golden.json` and never changes existing ones. Replace an entry only by hand, together with a new
`WIRE_VERSION`.
"""

import json
from pathlib import Path

import msgspec

from broker.wire.codec import encode, encode_journal_record, encode_untagged_struct
from broker.wire.hosts import roster
from broker.wire.journal.facts import AnyFact
from broker.wire.messages import AnyEvent, ReplyEnvelope, RequestEnvelope
from broker.wire.processes.work import CompleteWork, Lease, LeaseWorkReply, WorkItem, WorkResult
from tests.support.sample_messages import (
    EVENTS,
    FACTS,
    REPLIES,
    REQUESTS,
    WORK_ITEMS,
    WORK_RESULTS,
    get_wire_tag,
    make_sample_message,
)

GOLDEN = Path(__file__).parents[2] / "tests/broker/wire/golden.json"
REQUEST_ID = bytes(range(16))
BODIES: tuple[type[msgspec.Struct], ...] = (roster.SignedTrustBundle, roster.TrustBundleContents)


def encode_all_sample_messages() -> dict[str, bytes]:
    """Return the current encoding of one sample of every message type, by name."""
    return {
        **_encode_sample_requests(),
        **_encode_sample_replies(),
        **_encode_sample_events(),
        **_encode_sample_journal_records(),
        **_encode_sample_bodies(),
    }


def load_golden_encodings() -> dict[str, bytes]:
    """Return the golden bytes by name, such as `call/ready`."""
    return {name: bytes.fromhex(text) for name, text in json.loads(GOLDEN.read_text()).items()}


def _encode_sample_requests() -> dict[str, bytes]:
    encodings = {
        f"call/{get_wire_tag(kind)}": _encode_request(make_sample_message(kind))
        for kind in REQUESTS
    }
    for kind in WORK_RESULTS:
        outcome = msgspec.convert(make_sample_message(kind), WorkResult)
        encodings[f"result/{get_wire_tag(kind)}"] = _encode_request(
            CompleteWork(lease_id=7, result=outcome)
        )
    return encodings


def _encode_request(request: msgspec.Struct) -> bytes:
    return encode(RequestEnvelope(request_id=REQUEST_ID, ttl_ms=5000, request=request))[1]  # type: ignore[arg-type]  # one of the union by construction


def _encode_sample_replies() -> dict[str, bytes]:
    encodings = {
        f"answer/{get_wire_tag(kind)}": _encode_reply(make_sample_message(kind)) for kind in REPLIES
    }
    for kind in WORK_ITEMS:
        item = msgspec.convert(make_sample_message(kind), WorkItem)
        lease = Lease(lease_id=7, ttl_ms=60_000, item=item)
        encodings[f"item/{get_wire_tag(kind)}"] = _encode_reply(
            LeaseWorkReply(lease=lease, next_in_ms=1)
        )
    return encodings


def _encode_reply(reply: msgspec.Struct) -> bytes:
    return encode(ReplyEnvelope(request_id=REQUEST_ID, reply=reply))[1]  # type: ignore[arg-type]  # one of the union by construction


def _encode_sample_events() -> dict[str, bytes]:
    return {
        f"event/{get_wire_tag(kind)}": encode(msgspec.convert(make_sample_message(kind), AnyEvent))[
            1
        ]
        for kind in EVENTS
    }


def _encode_sample_journal_records() -> dict[str, bytes]:
    return {
        f"fact/{get_wire_tag(kind)}": encode_journal_record(
            msgspec.convert(make_sample_message(kind), AnyFact)
        )
        for kind in FACTS
    }


def _encode_sample_bodies() -> dict[str, bytes]:
    return {
        f"body/{kind.__name__}": encode_untagged_struct(make_sample_message(kind))
        for kind in BODIES
    }  # type: ignore[arg-type]  # all are Body


def append_missing_encodings() -> list[str]:
    """Add missing message types to `golden.json` and return their names."""
    existing = load_golden_encodings() if GOLDEN.exists() else {}
    encodings = encode_all_sample_messages()
    missing = [name for name in encodings if name not in existing]
    merged = {**existing, **{name: encodings[name] for name in missing}}
    text = json.dumps({name: merged[name].hex() for name in sorted(merged)}, indent=1)
    GOLDEN.write_text(text + "\n")
    return missing


if __name__ == "__main__":
    print("\n".join(append_missing_encodings()) or "nothing to add")
