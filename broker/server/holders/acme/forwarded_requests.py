"""Handle ACME requests that a standby forwards to the primary.

The standby has already verified the JWS signature or ID token. The primary trusts that only from
nodes that hold the CA key, since they could sign certificates themselves anyway.
"""

from typing import cast

from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import collect_declared_handlers, handler
from broker.server.engine.peers import peer_auth
from broker.server.holders.acme import accounts, challenges, orders, revocation_and_ari
from broker.server.holders.acme.state import ACMEState
from broker.server.holders.login.sign_in import sign_in
from broker.wire.certificates.acme import ACMEReply, HandleRelayedACMERequest, RelayedACMEReply
from broker.wire.ids import Service
from broker.wire.people.login import SignIn

_RELAYED = collect_declared_handlers(accounts, orders, challenges, revocation_and_ari)


@handler(by=Service.GATEWAY)
def handle_acme_request_from_standby(
    acme: ACMEState, batch: Batch, caller: Caller, request: HandleRelayedACMERequest
) -> RelayedACMEReply:
    """Handle an ACME request that a standby CA node forwarded to this node."""
    peer_auth.authorize_key_holder(acme.node, batch, caller, request.peer)
    acme.node.require_active_primary_role()
    if isinstance(request.question, SignIn):
        return RelayedACMEReply(sign_in(acme.roster, batch, caller, request.question))
    answer = _RELAYED[type(request.question)].answer(acme, batch, caller, request.question)
    return RelayedACMEReply(cast("ACMEReply", answer))
