"""The page of one host."""

from urllib.parse import quote

from msgspec.structs import replace

from broker.common.display.domain_grants import describe_domain
from broker.common.display.reporters import describe_known_secrets
from broker.common.errors import ConflictError, MalformedMessageError
from broker.wire.base import Body
from broker.wire.certificates.deployments import DeploymentsView, ListDeployments
from broker.wire.hosts import roster as wire
from broker.wire.ids import Text
from broker.wire.people.access import AccessKind
from workers.console.site.owners import OwnerForm, find_owner, get_entered_owner, set_owner
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    validate_request,
)


async def _fetch_selected(request: HTTPRequest, broker: BrokerRequester) -> wire.MemberView:
    """Return the member with the URL's `id`, or without one, the name's latest holder."""
    question = wire.GetMember(request.parameters["host"], request.query.get("id", ""))
    return await broker.ask(validate_request(question), wire.MemberView)


async def _get_name_to_change(request: HTTPRequest, broker: BrokerRequester) -> str:
    """A change goes by the name, which may have passed to another host since the page was shown."""
    member = (await _fetch_selected(request, broker)).member
    if member.state == "revoked":
        raise ConflictError(f"{member.host} was revoked, so nothing was changed")
    return member.host


async def _build_member_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    view = await _fetch_selected(request, broker)
    is_revoked = view.member.state == "revoked"
    reach = wire.GetRevocationPropagation(view.member.host, view.member.member_id)
    revocation_status = await broker.ask(reach, wire.RevocationAnswer) if is_revoked else None
    listed = (
        DeploymentsView(())
        if is_revoked
        else await broker.ask(ListDeployments(view.member.host), DeploymentsView)
    )
    return {
        "member": view.member,
        "certificates": view.certificates,
        "namesakes": view.namesakes,
        "reach": revocation_status,
        "ca_key": view.ca_key,
        "known_secrets": describe_known_secrets(view.member.host, view.alert_secrets),
        "invite_pattern": view.invite_pattern,
        "domains": [describe_domain(one) for one in view.below],
        "deployments": listed.deployments,
        "entered": request.body.names if isinstance(request.body, MemberNamesForm) else (),
        "added": (),
        "person": await find_owner(request, broker, AccessKind.HOST, view.member.host),
        "entered_owner": get_entered_owner(request),
    }


async def _set_owner(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    host = await _get_name_to_change(request, broker)
    await set_owner(request, broker, AccessKind.HOST, host)
    return make_redirect_response(f"/members/{quote(host, safe='')}")


class MemberNamesForm(Body, frozen=True):
    """The form that adds DNS names or IP addresses to a member's certificate."""

    names: tuple[Text, ...] = ()


async def _add_member_names(request: HTTPRequest, broker: BrokerRequester) -> Content:
    names = request.get_typed_body(MemberNamesForm).names
    if not names:
        raise MalformedMessageError("no name was entered", hint="enter a DNS name or IP address")
    host = await _get_name_to_change(request, broker)
    change = wire.ChangeMemberSANs(host, names, (), request.caller.operator)
    await broker.ask(validate_request(change), wire.MemberView)
    return {**await _build_member_page_context(request, broker), "entered": (), "added": names}


MEMBER = DashboardPageSpec(
    path="/members/{host}",
    title="Host",
    template="member.html",
    compose=_build_member_page_context,
)
ADD_MEMBER_NAME = replace(
    MEMBER, compose=_add_member_names, scope="admin", form=MemberNamesForm, retry=MEMBER
)
SET_OWNER = replace(
    ADD_MEMBER_NAME, path="/members/{host}/owner", compose=_set_owner, form=OwnerForm
)
