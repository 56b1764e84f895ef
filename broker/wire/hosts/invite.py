"""The text form of an invite: `cm1:` followed by the ticket's JSON in base64url.

Invites are sent by email, chat and on paper, so decoding tolerates surrounding text, quoting, line
wraps and typographic dashes.
"""

import base64
import re
from collections.abc import Iterator
from itertools import islice

import msgspec

from broker.common.errors import InviteMalformedError
from broker.common.sentences import Command
from broker.common.text import INVISIBLE_CHARS
from broker.wire.mesh_api import InviteTicket

PREFIX = "cm1:"
USES_MAX = 1_000
TEXT_LENGTH_MAX = 4096
PASTED_LENGTH_MAX = 65_536
"""Maximum length of the pasted text, such as a whole email, that is searched for an invite."""
PREFIX_MATCHES_MAX = 16
"""Maximum occurrences of the prefix to try, since the text may also mention it elsewhere."""

_DASH_REPLACEMENTS = str.maketrans(
    {"\u2010": "-", "\u2011": "-", "\u2012": "-", "\u2013": "-", "\u2212": "-", "\u2014": "--"}
)
"""Maps typographic dashes back to the one or two hyphens that they replaced."""
_PREFIX_PATTERN = re.compile(r"\bcm1:", re.IGNORECASE)
_FRAGMENT_PATTERN = re.compile(r"[^A-Za-z0-9_-]*([A-Za-z0-9_-]*)[^A-Za-z0-9_-]*")
"""A fragment of an invite, surrounded by email quoting, shell quotes or punctuation."""


def is_pattern(host: str) -> bool:
    """Return whether an invite's host is a pattern such as `web-*`, which makes it reusable."""
    return host.endswith("*")


def is_for_host(invited: str, host: str) -> bool:
    """Return whether an invite for the name or pattern `invited` admits `host`.

    A pattern matches only short names, so that a host cannot claim a name in another domain.
    """
    if not is_pattern(invited):
        return host == invited
    return host.startswith(invited[:-1]) and "." not in host


def encode_invite(ticket: InviteTicket) -> str:
    """Encode an invite as the `cm1:` string that is given to the joining host."""
    return PREFIX + base64.urlsafe_b64encode(msgspec.json.encode(ticket)).decode().rstrip("=")


def decode_invite(text: str) -> InviteTicket:
    """Find and decode the invite in `text`, which may be a whole email.

    Raises:
        InviteMalformedError: The text contains no invite, or a damaged one.
    """
    normalized = text[:PASTED_LENGTH_MAX].translate(INVISIBLE_CHARS | _DASH_REPLACEMENTS)
    starts = [
        match.end() for match in islice(_PREFIX_PATTERN.finditer(normalized), PREFIX_MATCHES_MAX)
    ]
    for raw in (
        raw for start in starts for raw in _iter_base64_decoded_prefixes(normalized[start:])
    ):
        try:
            return msgspec.json.decode(raw, type=InviteTicket)
        except ValueError, RecursionError, msgspec.MsgspecError:
            continue
    raise InviteMalformedError(
        "the invite is damaged or incomplete"
        if starts
        else f"an invite starts with {PREFIX!r} and is at most {TEXT_LENGTH_MAX} characters",
        hint=t"copy the whole line that `{Command('certmesh invite create')}` printed",
    )


def _iter_base64_decoded_prefixes(text: str) -> Iterator[bytes]:
    """Yield the base64 decoding of the first fragment of `text`, then the first two, and so on.

    A wrapped invite has no end marker, so the caller stops at the first complete ticket.
    """
    encoded = ""
    for fragment in text[: 2 * TEXT_LENGTH_MAX].split():
        match = _FRAGMENT_PATTERN.fullmatch(fragment)
        if match is None:
            return
        encoded += match[1]
        if len(encoded) > TEXT_LENGTH_MAX - len(PREFIX):
            return
        if encoded and len(encoded) % 4 != 1:
            yield base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4))
