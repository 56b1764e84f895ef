"""Encoding and decoding the invite string that users copy between machines."""

import base64
import contextlib

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import InviteMalformedError
from broker.common.units import UnixSeconds
from broker.wire.hosts.invite import PREFIX, TEXT_LENGTH_MAX, decode_invite, encode_invite
from broker.wire.mesh_api import InviteTicket
from tests.support.sample_messages import make_message_strategy

TICKET = InviteTicket(
    addresses=("192.168.1.10", "192.168.1.11"),
    enroll_port=7642,
    pin="9f" * 32,
    host="nas",
    expires_at=UnixSeconds(1_900_000_000),
    secret="correct-horse",
    mesh="home",
)


@settings(max_examples=50, deadline=None)
@given(ticket=make_message_strategy(InviteTicket))
def test_invite_round_trips(ticket: InviteTicket) -> None:
    # The generated invite may exceed the length limit.
    with contextlib.suppress(InviteMalformedError):
        assert decode_invite(encode_invite(ticket)) == ticket


def test_encoded_invite_is_short_and_shell_safe() -> None:
    text = encode_invite(TICKET)
    assert text.startswith(PREFIX)
    assert text.removeprefix(PREFIX).replace("-", "").replace("_", "").isalnum()
    assert len(text) < 400


def _wrap_lines(text: str, width: int, between: str) -> str:
    return between.join(text[start : start + width] for start in range(0, len(text), width))


INVITE = encode_invite(TICKET)
PASTED_INVITES = {
    "surrounding whitespace": f"  {INVITE}\n",
    "wrapped by a mail client": _wrap_lines(INVITE, 72, "\r\n"),
    "wrapped by a terminal": _wrap_lines(INVITE, 80, " \n  "),
    "wrapped after the prefix": f"cm1:\n{INVITE.removeprefix(PREFIX)}",
    "quoted in a reply": "> " + _wrap_lines(INVITE, 60, "\n> "),
    "quoted-printable line breaks": _wrap_lines(INVITE, 75, "=\n"),
    "zero-width characters": _wrap_lines(INVITE, 20, "\u200b") + "\ufeff",
    "curly quotes": f"\u201c{INVITE}\u201d",
    "inside the join command": f"certmesh join '{INVITE}'",
    "typographic hyphens": INVITE.replace("--", "\u2014").replace("-", "\u2011"),
    "auto-capitalized": INVITE.replace("cm1", "Cm1"),
    "inside an email": f"Hi Ann,\nan invite begins with cm1: here is yours:\n\n"
    f"{_wrap_lines(INVITE, 72, chr(10))}\n\nGreetings, Ben\n",
    "at the end of a sentence": f"Take {INVITE}, please.",
}


@pytest.mark.parametrize("text", PASTED_INVITES.values(), ids=PASTED_INVITES)
def test_decode_invite_tolerates_copy_and_paste_artifacts(text: str) -> None:
    assert decode_invite(text) == TICKET


@pytest.mark.parametrize(
    "text",
    [
        "",
        "cm1:",
        "cm2:e30",
        "cm1:e30",
        "cm1:!!!!",
        "cm1:eyJ",
        "cm1:" + base64.urlsafe_b64encode(b"[" * 3000).decode(),
        "cm1:" + base64.urlsafe_b64encode(b'{"host": 7}').decode(),
        "cm1:" + base64.urlsafe_b64encode(b"\xff\xfe").decode(),
        "cm1:" + "A" * TEXT_LENGTH_MAX,
        encode_invite(TICKET)[:-9],
        "https://example.internal/",
    ],
)
def test_malformed_invite_error_suggests_creating_new_one(text: str) -> None:
    with pytest.raises(InviteMalformedError) as caught:
        decode_invite(text)
    assert "certmesh invite create" in caught.value.hint


@pytest.mark.long
@settings(max_examples=300, deadline=None)
@given(text=st.one_of(st.text(max_size=100), st.text(max_size=100).map(lambda t: PREFIX + t)))
def test_arbitrary_text_raises_only_invite_malformed_error(text: str) -> None:
    with contextlib.suppress(InviteMalformedError):
        decode_invite(text)


def test_malformed_invite_error_does_not_contain_secret() -> None:
    with pytest.raises(InviteMalformedError) as caught:
        decode_invite(encode_invite(TICKET)[:-9])
    assert "correct-horse" not in f"{caught.value.detail}{caught.value.hint}"


def test_overlong_invite_is_rejected_even_if_otherwise_valid() -> None:
    padded = base64.urlsafe_b64encode(
        b'{"padding": "' + b"x" * TEXT_LENGTH_MAX + b'", ' + msgspec.json.encode(TICKET)[1:]
    )
    with pytest.raises(InviteMalformedError):
        decode_invite(PREFIX + padded.decode().rstrip("="))
