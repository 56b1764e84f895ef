"""API tokens: scoped, expiring, stored as hashes."""

from typing import Annotated

from msgspec import Meta

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Ack, Body, Message, RedactedRepr, Reply, Request, with_schema_name
from broker.wire.ids import Count, Hex, Scope, Text, UnixSeconds
from broker.wire.people.access import Person

Scopes = Annotated[tuple[Scope, ...], Meta(min_length=1, max_length=5)]


@with_schema_name("TokenBody")
class CreateAPITokenBody(Body, frozen=True):
    """Body of POST /v1/tokens. A `ttl_s` of 0 means 30 days."""

    name: Annotated[str, Meta(min_length=1, max_length=64, pattern=r"^[a-z0-9][a-z0-9._-]*$(?!\n)")]
    scopes: Scopes
    ttl_s: Annotated[int, Meta(ge=0, le=366 * 86_400)] = 0
    person: Person = ""


class CreateToken(Request, frozen=True, tag="create-token"):
    """Register an API token. The caller generates the secret and sends only its SHA-256 hash."""

    token_hash: Hex
    name: Text
    scopes: Scopes
    ttl_s: Count
    operator: Text
    person: Person = ""


class TokenView(Reply, frozen=True, tag="token-view"):
    """One token; `state` is `active`, `expired` or `revoked`."""

    token_id: Hex
    name: Text
    scopes: tuple[Text, ...]
    expires_at: UnixSeconds
    created_at: UnixSeconds
    created_by: Text
    state: Text


class TokenCreated(RedactedRepr, Message, frozen=True, tag="token-created"):
    """A new API token, shown only this once. Send `token` in `Authorization: Bearer`."""

    token: Annotated[str, Meta(max_length=256)]
    token_id: Hex
    name: Text
    scopes: tuple[Text, ...]
    expires_at: UnixSeconds


@endpoint("GET /v1/tokens", "List the most recent API tokens and their states.", scope="uid")
class ListTokens(APIRequest["TokensView"], frozen=True, tag="list-tokens"):
    """List the current API tokens."""


class TokensView(Reply, frozen=True, tag="tokens-view"):
    """The tokens, newest first."""

    tokens: tuple[TokenView, ...]


@endpoint(
    "DELETE /v1/tokens/{name}", "Revoke an API token by name or ID. Supports dry_run.", scope="uid"
)
class RevokeToken(APIRequest[Ack], frozen=True, tag="revoke-token"):
    """Revoke an API token. `name` is its name or its ID."""

    name: Text
    operator: Text = ""
    dry_run: bool = False


class AuthenticateAPIToken(Request, frozen=True, tag="check-token"):
    """Authenticate an API token for the console. The reply is its `TokenView` or an error."""

    token_hash: Hex
    source: Text
