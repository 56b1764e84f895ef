"""JSON bodies exchanged between nodes on the enrollment and mesh ports.

Binary fields are base64-encoded, and certificates and CSRs are DER. The gateway enforces its body
size limit before decoding.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Body, RedactedRepr, with_schema_name
from broker.wire.cluster import signed_statements
from broker.wire.node import NodeEndpoint


class JoinBody(RedactedRepr, Body, frozen=True):
    """Body of POST /v1/join. Exactly one of `invite` and `totp` must be set."""

    host: ids.Host
    csr: ids.DER
    ticket_hash: ids.Hex
    nonce: ids.Hex
    invite: ids.Text = ""
    totp: ids.Text = ""
    sans: tuple[ids.Text, ...] = ()
    addresses: tuple[ids.Text, ...] = ()
    mesh_port: ids.Port = 7643
    enroll_port: ids.Port = 7642


@with_schema_name("RenewBody")
class RenewCertificateBody(Body, frozen=True):
    """Body of POST /v1/renew."""

    csr: ids.DER


@with_schema_name("ListedBody")
class CRLTestCertificatesBody(Body, frozen=True):
    """Body of POST /v1/listed: a CSR for revoked test certificates.

    A member presents those certificates to its own services to find out which CRL they have loaded.
    """

    csr: ids.DER


@with_schema_name("InstalledBody")
class ReportInstalledCertificateBody(Body, frozen=True):
    """Body of POST /v1/installed."""

    serial: ids.Hex
    state: ids.ServedState
    detail: ids.Text = ""


@with_schema_name("RekeyBody")
class RekeyCSRRequestBody(Body, frozen=True):
    """Body of POST /v1/renewal/csr. `term` is the calling primary's term."""

    term: ids.Term
    mandate: signed_statements.SignedRenewalAuthorization | None = None


@with_schema_name("InstallBody")
class InstallCertificateBody(Body, frozen=True):
    """Body of POST /v1/renewal/install."""

    leaf: ids.DER
    issuing: ids.DER
    term: ids.Term
    mandate: signed_statements.SignedRenewalAuthorization | None = None
    cross: ids.DER = b""


class RenewExpiredBody(Body, frozen=True):
    """Body of POST /v1/renew-expired: a request to renew an already expired certificate."""

    leaf: ids.DER
    csr: ids.DER
    signature: Annotated[bytes, Meta(max_length=128)]


@with_schema_name("HelloBody")
class KeyHolderProbeBody(Body, frozen=True):
    """Body of POST /v1/hello, the liveness probe that CA key holders send to each other."""

    claim: signed_statements.KeyHolderRoleReport
    gossip: signed_statements.SignedStatementGossip = signed_statements.SignedStatementGossip()


@with_schema_name("Problem")
class ProblemDocument(Body, frozen=True):
    """An `application/problem+json` document (RFC 9457) with certmesh's extension members.

    `primary` is the node to contact instead. `retry_after_ms` is how long to wait before retrying
    this endpoint, or 0 if unknown. `already` means that the requested state already holds, so a
    script that is run again can continue. `reason` tells apart errors with the same code, and may
    be empty.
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
