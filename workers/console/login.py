"""API routes that enable sign-in and list people."""

from broker.common.errors import ConflictError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import OutboundSettings
from broker.wire.monitoring.problems import list_texts
from broker.wire.people import login as wire
from workers.shared.httpserver import routes


def build_login_routes(paths: Paths, outbound: OutboundSettings) -> tuple[routes.Route, ...]:
    async def enable(
        request: routes.HTTPRequest, broker: routes.BrokerRequester
    ) -> routes.HTTPResponse:
        wanted = request.get_typed_body(wire.LoginConfig)
        operator = request.caller.operator
        check = routes.validate_request(wire.EnableLogin(wanted, operator, check_only=True))
        kept = (await broker.ask(check, wire.LoginChanged)).config or wanted
        if (kept.client_secret, kept.trust_email) != (wanted.client_secret, wanted.trust_email):
            raise ConflictError(
                "the primary's release has neither --client-secret nor --trust-email",
                hint="upgrade certmesh on the primary",
            )

        from workers.shared.oidc import OIDCProvider  # noqa: PLC0415 (requests takes memory)

        provider = OIDCProvider(paths, outbound, wanted.issuer)
        try:
            config, warnings = await provider.ask(lambda p: p.test(wanted))
        except PeerUnreachableError as error:  # to the CLI, that would mean another node
            raise ConflictError(error.detail, hint=error.marked_hint) from None
        change = routes.validate_request(wire.EnableLogin(config, operator))
        answer = await broker.ask(change, wire.LoginChanged)
        return routes.make_json_response(
            wire.LoginChanged(answer.changed, answer.config, list_texts(warnings), tuple(warnings))
        )

    return (
        routes.Route(
            method="PUT",
            path="/v1/login/config",
            summary="Test an OpenID Connect provider, then enable sign-in with it.",
            body=wire.LoginConfig,
            serve=enable,
            reply=wire.LoginChanged,
            scope="uid",
        ),
        routes.Route(
            method="GET",
            path="/v1/people",
            summary="List people with their roles, and the hosts that accept each role.",
            build_request=lambda request: wire.ListPeople(request.query.get("after", "")),
            reply=wire.PeopleView,
            scope="read",
            query=(
                routes.StrQueryParameter(
                    name="after", summary="`next_after` of the previous page."
                ),
            ),
        ),
    )
