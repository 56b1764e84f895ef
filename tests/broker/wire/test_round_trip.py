"""Every message round-trips through the codec, and old encodings stay readable."""

from typing import TYPE_CHECKING, Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from broker.wire import mesh_api, node
from broker.wire.cluster.failover_probes import KeyHolderProbeBody
from broker.wire.codec import (
    VERSION_FRAME,
    WIRE_VERSION,
    decode_event,
    decode_journal_record,
    decode_reply_envelope,
    decode_request_envelope,
    decode_untagged_struct,
    encode,
    encode_journal_record,
    encode_untagged_struct,
)
from broker.wire.hosts import roster
from broker.wire.hosts.renewal import (
    InstallCertificateBody,
    RenewCertificateBody,
    ReportInstalledCertificateBody,
)
from broker.wire.messages import AnyEvent, AnyReply, AnyRequest, ReplyEnvelope, RequestEnvelope
from contrib.generate.golden import (
    BODIES,
    REQUEST_ID,
    encode_all_sample_messages,
    load_golden_encodings,
)
from tests.support.sample_messages import (
    EVENTS,
    FACTS,
    REPLIES,
    REQUESTS,
    WORK_ITEMS,
    WORK_RESULTS,
    get_wire_tag,
    make_message_strategy,
)

if TYPE_CHECKING:
    from broker.wire.journal.facts import AnyFact

QUICK = settings(max_examples=6, deadline=None, suppress_health_check=list(HealthCheck))
JSON_BODIES = (
    mesh_api.JoinBody,
    RenewCertificateBody,
    ReportInstalledCertificateBody,
    roster.HeartbeatBody,
    InstallCertificateBody,
    KeyHolderProbeBody,
    mesh_api.ProblemDocument,
    node.Membership,
)


@pytest.mark.long
@pytest.mark.parametrize("kind", REQUESTS, ids=get_wire_tag)
@QUICK
@given(data=st.data())
def test_request_round_trips(kind: type[Any], data: st.DataObject) -> None:
    request: AnyRequest = data.draw(make_message_strategy(kind))
    call = RequestEnvelope(request_id=REQUEST_ID, ttl_ms=1, request=request)
    assert decode_request_envelope(encode(call)) == call


@pytest.mark.long
@pytest.mark.parametrize("kind", REPLIES, ids=get_wire_tag)
@QUICK
@given(data=st.data())
def test_reply_round_trips(kind: type[Any], data: st.DataObject) -> None:
    reply: AnyReply = data.draw(make_message_strategy(kind))
    answer = ReplyEnvelope(request_id=REQUEST_ID, reply=reply)
    assert decode_reply_envelope(encode(answer)) == answer


@pytest.mark.parametrize("kind", EVENTS, ids=get_wire_tag)
@QUICK
@given(data=st.data())
def test_event_round_trips(kind: type[Any], data: st.DataObject) -> None:
    event: AnyEvent = data.draw(make_message_strategy(kind))
    assert decode_event(encode(event)) == event


@pytest.mark.long
@pytest.mark.parametrize("kind", FACTS, ids=get_wire_tag)
@QUICK
@given(data=st.data())
def test_journal_record_round_trips_byte_for_byte(kind: type[Any], data: st.DataObject) -> None:
    fact: AnyFact = data.draw(make_message_strategy(kind))
    written = encode_journal_record(fact)
    assert decode_journal_record(written) == fact
    assert encode_journal_record(decode_journal_record(written)) == written


@QUICK
@given(
    bundle=make_message_strategy(roster.SignedTrustBundle),
    body=make_message_strategy(roster.TrustBundleContents),
)
def test_signed_bundle_round_trips(
    bundle: roster.SignedTrustBundle, body: roster.TrustBundleContents
) -> None:
    assert (
        decode_untagged_struct(encode_untagged_struct(bundle), roster.SignedTrustBundle) == bundle
    )
    assert decode_untagged_struct(encode_untagged_struct(body), roster.TrustBundleContents) == body


@pytest.mark.parametrize("kind", JSON_BODIES, ids=lambda kind: kind.__name__)
@QUICK
@given(data=st.data())
def test_json_body_round_trips(kind: type[Any], data: st.DataObject) -> None:
    body = data.draw(make_message_strategy(kind))
    assert msgspec.json.decode(msgspec.json.encode(body), type=kind) == body


def test_golden_file_lists_exactly_the_current_message_kinds() -> None:
    """After adding a message, run `make generate`. Removing one breaks old peers."""
    assert set(load_golden_encodings()) == set(encode_all_sample_messages())


@pytest.mark.parametrize("name", sorted(load_golden_encodings()))
def test_golden_bytes_decode_and_reencode_without_loss(name: str) -> None:
    """Fields may be appended with a default, but never renamed, retyped or removed."""
    golden = load_golden_encodings()[name]
    again = _decode_and_reencode(name.partition("/")[0], name, golden)
    assert (
        _lost_or_changed_paths(msgspec.msgpack.decode(golden), msgspec.msgpack.decode(again)) == []
    )


def _decode_and_reencode(family: str, name: str, golden: bytes) -> bytes:
    frames = [VERSION_FRAME, golden]
    match family:
        case "call" | "result":
            return encode(decode_request_envelope(frames))[1]
        case "answer" | "item":
            return encode(decode_reply_envelope(frames))[1]
        case "event":
            return encode(decode_event(frames))[1]
        case "fact":
            return encode_journal_record(decode_journal_record(golden))
        case _:
            (body_type,) = (kind for kind in BODIES if name == f"body/{kind.__name__}")
            return encode_untagged_struct(decode_untagged_struct(golden, body_type))


def _lost_or_changed_paths(old: Any, new: Any, path: str = "$") -> list[str]:
    """Return the paths in `old` that are missing or different in `new`."""
    if isinstance(old, dict) and isinstance(new, dict):
        return [
            line
            for key, value in old.items()
            for line in (
                _lost_or_changed_paths(value, new[key], f"{path}.{key}")
                if key in new
                else [f"{path}.{key} is gone"]
            )
        ]
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return [
            line
            for index, value in enumerate(old)
            for line in _lost_or_changed_paths(value, new[index], f"{path}[{index}]")
        ]
    return [] if old == new else [f"{path}: {old!r} became {new!r}"]


def test_wire_version_is_sent_in_its_own_frame() -> None:
    for kind in REQUESTS[:1]:
        frames = encode(
            RequestEnvelope(
                REQUEST_ID, 1, msgspec.convert(_make_register_worker_dict(kind), AnyRequest)
            )
        )
        assert frames[0] == bytes([WIRE_VERSION])
        assert len(frames) == 2


def _make_register_worker_dict(kind: type[msgspec.Struct]) -> dict[str, Any]:
    return {"kind": get_wire_tag(kind), "service": "renewal"} | {
        "instance": "renewal-1",
        "boot_id": "b",
        "pid": 1,
        "wire": WIRE_VERSION,
    }


def test_message_tags_are_unique() -> None:
    for family in (REQUESTS, REPLIES, EVENTS, FACTS, WORK_ITEMS, WORK_RESULTS):
        tags = [get_wire_tag(kind) for kind in family]
        assert sorted(tags) == sorted(set(tags))


def test_journal_record_tags_have_noun_dot_verb_form() -> None:
    for kind in FACTS:
        noun, _, verb = get_wire_tag(kind).partition(".")
        assert noun.isalpha(), kind
        assert verb.replace("_", "").isalpha(), kind


def test_unknown_field_is_ignored() -> None:
    """A newer peer may send additional fields."""
    future = {"kind": "roster-moved", "term": 1, "sequence": 2, "weather": "fine"}
    event = decode_event([VERSION_FRAME, msgspec.msgpack.encode(future)])
    assert get_wire_tag(type(event)) == "roster-moved"
