"""Decode HTML forms into API body structs, and expose API routes as form targets."""

import re
from collections.abc import Iterable
from typing import Annotated, Any, get_args, get_origin
from urllib.parse import parse_qs, quote, urlencode

import msgspec
from msgspec.structs import replace

from broker.common.errors import MalformedMessageError
from broker.wire.api import get_endpoint
from broker.wire.base import Body, Reply
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.certificates.inventory import CertificateRevocation, HolderKind, RevokeCertificate
from broker.wire.cluster.failover import CloseMergeConflictReview
from broker.wire.console_api import RunHookTestBody
from broker.wire.hosts.approval import DecideApproval
from broker.wire.hosts.enrollment import (
    RevokeInvite,
    RevokeInviteWithMembers,
    SetTOTPEnrollmentOpen,
)
from broker.wire.hosts.renewal import ForceRenewal
from broker.wire.hosts.roster import RequestMemberRenewal, RevokeMember
from broker.wire.monitoring.notifications import SendTestNotification
from broker.wire.people.login import BlockPerson, UnblockPerson
from broker.wire.processes.watchdog import RestartProcess
from workers.console.endpoints import build_route
from workers.console.site.render import make_redirect_response
from workers.console.site.submissions import Submission
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    validate_request,
)

FIELDS_MAX = 256
"""Leaves room for a checked box for each site."""
_SEPARATOR = re.compile(r"[\s,]+")


def decode_form(raw: bytes, kind: type[Any]) -> Body:
    """Decode an `application/x-www-form-urlencoded` body into a `kind` struct.

    A list field may be repeated, or given once with spaces or commas between the values. Empty
    fields are treated as absent.

    Raises:
        MalformedMessageError: The form is malformed, or a field is missing or invalid.
    """
    submitted = {name: [*filter(None, texts)] for name, texts in parse_form_fields(raw).items()}
    filled = {name: texts for name, texts in submitted.items() if texts}
    try:
        fields = {
            field.encode_name: _parse_form_field_value(filled[field.encode_name], field.type)
            for field in msgspec.structs.fields(kind)
            if field.encode_name in filled
        }
        form: Body = msgspec.convert(fields, kind, strict=False)
    except (msgspec.ValidationError, ValueError) as error:
        raise MalformedMessageError(f"form: {error}") from None
    return form


def read_submission(raw: bytes, _kind: type[Any]) -> Submission:
    return Submission(raw, parse_form_fields(raw))


async def call_route(route: Route, request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    """Carry out a form's route. Unlike the API, keep waiting if the connection closes."""
    if route.serve is not None:
        return await route.serve(request, broker)
    assert route.build_request is not None
    assert issubclass(route.reply, Reply)
    message = validate_request(route.build_request(request))
    timeout_ms = route.timeout_ms + (route.defer(request) if route.defer else 0)
    reply = await broker.ask(
        message, route.reply, timeout_ms=timeout_ms, request_id=request.request_id
    )
    return route.render(reply, request)


def parse_form_fields(raw: bytes) -> dict[str, list[str]]:
    """Return the form's values by field name, keeping blank values.

    Raises:
        MalformedMessageError: The form is malformed or has too many fields.
    """
    try:
        return parse_qs(
            raw.decode(), keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX
        )
    except (UnicodeDecodeError, ValueError) as error:
        raise MalformedMessageError(f"form: {error}") from None


def _parse_form_field_value(values: list[str], kind: Any) -> object:
    """Return all values for a tuple field, or the last value for any other field."""
    bare = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    if get_origin(bare) is not tuple:
        return values[-1].strip()
    return [part for text in values for part in _SEPARATOR.split(text) if part]


FORMS = (
    (get_endpoint(DecideApproval, approve=True), "/approvals/{id}/approve", "/approvals"),
    (get_endpoint(DecideApproval, approve=False), "/approvals/{id}/deny", "/approvals"),
    (
        get_endpoint(RevokeMember),
        "/members/{host}/revoke",
        "/members/{host}?report=host&name={host}",
    ),
    (get_endpoint(RequestMemberRenewal), "/members/{host}/renew", "/members/{host}"),
    (get_endpoint(SendTestNotification, target=""), "/alerts/test", "/alerts"),
    (get_endpoint(BlockPerson), "/people/{name}/block", "/sign-in?report=person&name={name}"),
    (get_endpoint(UnblockPerson), "/people/{name}/unblock", "/sign-in"),
    (
        get_endpoint(RevokeGuest),
        "/guests/{name}/revoke",
        "/guests/{name}?report=device&name={name}",
    ),
    (get_endpoint(RestartProcess), "/processes/{name}/restart", "/processes/{name}"),
    (get_endpoint(ForceRenewal), "/certificate/renew", "/"),
    (get_endpoint(CloseMergeConflictReview), "/reviews/{id}/close", "/continuity"),
    (get_endpoint(SetTOTPEnrollmentOpen), "/settings/enrollment", "/settings"),
    (get_endpoint(RevokeInvite), "/invites/{id}/revoke", "/invites?report=invite"),
    (
        get_endpoint(RevokeInviteWithMembers),
        "/invites/{id}/revoke-members",
        "/invites?report=invited",
    ),
)
"""For each form: the API endpoint, the form's action path and the page to redirect to."""


def build_form_routes(api: Iterable[Route]) -> tuple[Route, ...]:
    """Return the form routes, which inherit their broker request and scope from the API."""
    hook_test = next(route for route in api if route.body is RunHookTestBody)
    return (
        *(
            adapt_api_route_for_form(build_route(declared), path, to)
            for declared, path, to in FORMS
        ),
        adapt_api_route_for_form(hook_test, "/hooks/test", "/hooks"),
        replace(
            build_route(get_endpoint(RevokeCertificate)),
            path="/certificates/{serial}/revoke",
            decode=decode_form,
            render=_redirect_to_revoked,
        ),
    )


def _redirect_to_revoked(reply: CertificateRevocation, _request: HTTPRequest) -> HTTPResponse:
    is_host = reply.certificate.kind in {HolderKind.MEMBER, HolderKind.UNKNOWN}
    query = {
        "state": "revoked",
        "report": "host" if is_host or reply.revoked_members else "device",
        "name": reply.certificate.holder,
    }
    return make_redirect_response(f"/certificates?{urlencode(query)}")


def adapt_api_route_for_form(api: Route, path: str, redirect_to: str) -> Route:
    """Return a copy of an API route that accepts a form and redirects to `redirect_to`.

    A form on the overview says so in its query, and returns there.
    """

    def redirect_after_submit(_reply: Any, request: HTTPRequest) -> HTTPResponse:
        parameters = {name: quote(value, safe="") for name, value in request.parameters.items()}
        if request.query.get("from") == "overview":
            return make_redirect_response("/")
        target = redirect_to.format(**parameters)
        if holder := request.query.get("id"):  # the name may pass to another device or host
            target += ("&" if "?" in target else "?") + urlencode({"id": holder})
        return make_redirect_response(target)

    return replace(api, method="POST", path=path, decode=decode_form, render=redirect_after_submit)
