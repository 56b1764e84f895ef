"""The settings page (policy, enrollment and API tokens) and the invites page."""

import msgspec
from msgspec.structs import replace

from broker.common.display.invite_text import describe_invite
from broker.wire.authority.policy import SCAN_TIMEOUT_MS, GetPolicy, PolicyView
from broker.wire.console_api import CreateInviteBody, InviteCreated
from broker.wire.hosts.enrollment import InviteListView, ListInvites
from broker.wire.people.tokens import ListTokens, TokensView
from workers.console import unreplicated
from workers.console.dashboard_auth import SessionCaller
from workers.console.site.forms import decode_form
from workers.console.site.page_spec import Content, DashboardPageSpec, NonJSONReplyPlaceholder
from workers.console.site.render import TemplateRenderer
from workers.shared.httpserver import routes

INVITES_SHOWN = 50
CREATED = 201


async def _build_settings_page_context(
    _request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> Content:
    return {
        "policy": await broker.ask(GetPolicy(), PolicyView, timeout_ms=SCAN_TIMEOUT_MS),
        "tokens": (await broker.ask(ListTokens(), TokensView)).tokens,
    }


SETTINGS = DashboardPageSpec(
    path="/settings",
    title="General",
    template="settings.html",
    compose=_build_settings_page_context,
    scope="admin",
)


async def _build_invites_page_context(
    _request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> Content:
    view = await broker.ask(ListInvites(limit=INVITES_SHOWN), InviteListView)
    return {"invites": view.invites, "describe": describe_invite}


INVITES = DashboardPageSpec(
    path="/invites",
    title="Invites",
    template="invites.html",
    compose=_build_invites_page_context,
    scope="invite",
)


def build_create_invite_route(create: routes.Serve, renderer: TemplateRenderer) -> routes.Route:
    """Return the route that creates an invite. Its response is the only page with the secret.

    Args:
        create: The API handler that creates invites.
        renderer: Renders the result page.
    """

    async def serve(
        request: routes.HTTPRequest, broker: routes.BrokerRequester
    ) -> routes.HTTPResponse:
        by_page = isinstance(request.caller, SessionCaller)
        request = replace(request, caller=replace(request.caller, by_page=by_page))
        created = msgspec.json.decode((await create(request, broker)).body, type=InviteCreated)
        content = {"created": created, "unreplicated": unreplicated.get_warning()}
        return renderer.render("invite.html", content, CREATED)

    return routes.Route(
        method="POST",
        path="/invites",
        summary="Create an invite.",
        reply=NonJSONReplyPlaceholder,
        body=CreateInviteBody,
        decode=decode_form,
        serve=serve,
        scope="invite",
    )
