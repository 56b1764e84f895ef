"""Messages that authorize renewal workers on other machines.

The machine must be a mesh member. An operator creates a grant on the CA (`AuthorizeRemoteWorker`).
The worker then generates a CURVE key and registers the public key over mutual TLS
(`RegisterRemoteWorkerKey`). A grant binds exactly one key; a new key needs a new grant. See ZeroMQ
RFC 26/CurveZMQ and RFC 27/ZAP.
"""

from typing import Annotated

from msgspec import Meta

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, Request, with_schema_name
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Count, Hex, Host, Port, Text, UnixSeconds

CurveKey = Annotated[str, Meta(min_length=64, max_length=64, pattern=r"^[0-9a-f]*$(?!\n)")]
"""A 32-byte CURVE public key in hexadecimal."""


@with_schema_name("WorkerBody")
class RegisterRemoteWorkerKeyBody(Body, frozen=True):
    """Body of POST /v1/worker: the public key of this machine's renewal workers."""

    public_key: CurveKey


@endpoint(
    "POST /v1/remote-workers",
    "Authorize a host's renewal workers, replacing its grant. Supports dry_run.",
    scope="admin",
    schema="EnrollWorkerBody",
)
class AuthorizeRemoteWorker(APIRequest["RemoteWorkerView"], frozen=True, tag="enroll-worker"):
    """Authorize a member's machine to run renewal workers, replacing any earlier grant."""

    host: Host
    operator: Text = ""
    dry_run: bool = False


@endpoint(
    "POST /v1/remote-workers/{host}/revoke",
    "Revoke a machine's renewal worker grant. Supports dry_run.",
    scope="admin",
    schema="RevokeWorkerBody",
)
class RevokeRemoteWorker(APIRequest["RemoteWorkerView"], frozen=True, tag="revoke-worker"):
    """Revoke a machine's remote worker grant. Its workers' next requests are rejected."""

    host: Host
    operator: Text = ""
    dry_run: bool = False


@endpoint(
    "GET /v1/remote-workers",
    "List the grants for remote renewal workers, newest first.",
    scope="read",
)
class ListRemoteWorkers(APIRequest["RemoteWorkersView"], frozen=True, tag="list-remote-workers"):
    """List the machines that were authorized to run remote renewal workers."""


class RemoteWorkerView(Reply, frozen=True, tag="remote-worker-view"):
    """One remote worker grant. `state` is `enrolled` (no key yet), `bound` or `revoked`.

    `connected` counts that machine's workers that are connected to this broker, and `renewals`
    counts the renewals that they completed since the broker started.
    """

    grant_id: Hex
    host: Host
    member_id: Hex
    state: Text
    public_key: Hex
    enrolled_at: UnixSeconds
    enrolled_by: Text
    connected: Count = 0
    renewals: Count = 0


class RemoteWorkersView(Reply, frozen=True, tag="remote-workers-view"):
    """The remote worker grants, newest first.

    `listen` is the broker's address for remote workers, and is empty if they are disabled.
    """

    workers: tuple[RemoteWorkerView, ...]
    listen: Text = ""


class RegisterRemoteWorkerKey(
    RegisterRemoteWorkerKeyBody, Request, frozen=True, kw_only=True, tag="bind-worker"
):
    """Register the CURVE key of a member's renewal workers, over mutual TLS."""

    peer: AuthenticatedPeer


@with_schema_name("WorkerDoor")
class RemoteWorkerConnectionInfo(Reply, frozen=True, tag="worker-door"):
    """The broker's port for remote workers, and its CURVE public key."""

    port: Port
    server_key: CurveKey
    grant_id: Hex
