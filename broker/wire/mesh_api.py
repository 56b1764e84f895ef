"""The join body, invites and error documents. `wire.routes` declares the routes between nodes.

Binary fields are base64-encoded, and certificates and CSRs are DER. The gateway enforces its body
size limit before decoding.
"""

import msgspec

from broker.wire import ids
from broker.wire.base import Body, RedactedRepr, with_schema_name
from broker.wire.command_spans import Commands, Marked
from broker.wire.node import NodeEndpoint


class JoinBody(RedactedRepr, Body, frozen=True):
    """Body of POST /v1/join. Exactly one of `invite` and `totp` must be set.

    `ticket_hash` is the SHA-256 of a secret that the joining host keeps for polling. `nonce` is an
    input of the verification words. `addresses` and `mesh_port` are where the host will listen.
    """

    host: ids.Host
    csr: ids.DER
    ticket_hash: ids.Hex
    nonce: ids.Hex
    invite_secret: ids.Text = msgspec.field(default="", name="invite")
    totp_code: ids.Text = msgspec.field(default="", name="totp")
    sans: tuple[ids.Text, ...] = ()
    addresses: tuple[ids.Text, ...] = ()
    mesh_port: ids.Port = 7643
    enroll_port: ids.Port = 7642


@with_schema_name("Problem")
class ProblemDocument(Body, frozen=True):
    """An `application/problem+json` document (RFC 9457) with certmesh's extension members.

    `primary` is the node to contact instead. `retry_after_ms` is how long to wait before retrying
    this endpoint, or 0 if unknown. `already` means that the requested state already holds, so a
    script that is run again can continue. `reason` tells apart errors with the same code, and may
    be empty. `names` are the certificate names that were refused.
    """

    type: ids.Text
    title: ids.Text
    status: ids.Count
    code: ids.Text
    detail: ids.Text
    hint: ids.Text = ""
    request_id: ids.Text = ""
    primary: NodeEndpoint | None = None
    retry_after_ms: ids.Count = 0
    already: bool = False
    reason: ids.Text = ""
    names: tuple[ids.Text, ...] = ()
    detail_commands: Commands = None
    hint_commands: Commands = None

    marked_detail = Marked("detail")
    marked_hint = Marked("hint")


class InviteEndpoint(Body, frozen=True):
    """Where a joining host reaches a standby."""

    addresses: tuple[ids.Text, ...]
    enroll_port: ids.Port
    server_name: ids.Host


class InviteTicket(RedactedRepr, Body, frozen=True):
    """The contents of an invite string, which is `cm1:` followed by this JSON in base64url.

    In a reusable invite, `host` is a pattern such as `web-*`. That is no valid host name, so a
    release without reusable invites refuses it before it sends the secret.
    """

    addresses: tuple[ids.Text, ...]
    enroll_port: ids.Port
    pin: ids.Hex
    host: ids.Host
    expires_at: ids.UnixSeconds
    secret: ids.Text
    mesh: ids.Text = ""
    sans: tuple[ids.Text, ...] = ()
    server_name: ids.Host = "ca"
    standbys: tuple[InviteEndpoint, ...] = ()


REPLY_JSON = msgspec.json.Encoder()
"""Encodes broker replies for HTTP as the JSON of their struct, including `kind`."""
