"""The API route that generates a token. It is returned once and stored as a hash."""

import base64
import secrets

from broker.wire.people import tokens as wire
from workers.console.dashboard_auth import TOKEN_PREFIX, hash_token
from workers.shared.httpserver import idempotency
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    make_json_response,
    validate_request,
)

CREATED = 201
SECRET_BYTES = 32


class TokenHandler:
    """Creates API tokens."""

    def __init__(self, secret_source: idempotency.IdempotentSecretGenerator) -> None:
        self._secrets = secret_source

    def routes(self) -> tuple[Route, ...]:
        """Return the route. It is local only, so a token cannot create tokens."""
        return (
            Route(
                method="POST",
                path="/v1/tokens",
                summary="Create an API token. Its secret is returned only once.",
                body=wire.CreateAPITokenBody,
                reply=wire.TokenCreated,
                serve=self._create_token,
                statuses=(CREATED,),
            ),
        )

    async def _create_token(self, request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        """Generate a token, register its hash with the broker and return it."""
        body = request.get_typed_body(wire.CreateAPITokenBody)
        secret = self._secrets.generate(request.request_id, secrets.token_bytes(SECRET_BYTES))
        token = TOKEN_PREFIX + base64.urlsafe_b64encode(secret).decode().rstrip("=")
        params = wire.CreateToken(
            token_hash=hash_token(token),
            name=body.name,
            scopes=body.scopes,
            ttl_s=body.ttl_s,
            operator=request.caller.operator,
            person=body.person,
        )
        view = await broker.ask(
            validate_request(params), wire.TokenView, request_id=request.request_id
        )
        idempotency.check_secret_matches_stored_hash(view.token_id, params.token_hash)
        created = wire.TokenCreated(
            token=token,
            token_id=view.token_id,
            name=view.name,
            scopes=view.scopes,
            expires_at=view.expires_at,
        )
        return HTTPResponse(make_json_response(created).body, CREATED)
