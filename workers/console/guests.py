"""API routes for guests (external devices and services) and their ACME credentials."""

from broker.wire import acme
from broker.wire import guests as wire
from broker.wire.base import Ack
from workers.console.request_builder import make_broker_request_builder
from workers.shared.httpserver.routes import IntQueryParameter, Route, StrQueryParameter

NAME_AS_LABEL = {"name": "label"}

ACME_ROUTES = (
    Route(
        method="GET",
        path="/v1/acme",
        summary="Get the mesh's ACME endpoints and their access mode.",
        build_request=make_broker_request_builder(acme.GetACMEEndpoints),
        reply=acme.ACMEEndpointsView,
        scope="read",
    ),
    Route(
        method="POST",
        path="/v1/guests/{name}/invitation",
        summary="Get the EAB credentials for a guest's ACME client, creating the guest if needed.",
        body=acme.GuestInvitationBody,
        build_request=make_broker_request_builder(
            acme.CreateGuestEABCredentials, path=NAME_AS_LABEL
        ),
        reply=acme.GuestEABCredentials,
        scope="invite",
    ),
)


LIMIT = IntQueryParameter(name="limit", summary="Maximum number of guests.", default=200)
AFTER = StrQueryParameter(name="after", summary="The `next_after` value of the previous page.")
REVOKED = StrQueryParameter(
    name="revoked", summary="List revoked instead of active guests.", choices=("true", "false")
)


GUEST_ROUTES = (
    Route(
        method="GET",
        path="/v1/guests",
        summary="List guests (certificate holders that run no node) by name.",
        build_request=lambda request: wire.ListGuests(
            after=request.query.get("after", ""),
            limit=request.get_int_query_parameter("limit"),
            revoked=request.query.get("revoked") == "true",
        ),
        reply=wire.GuestsView,
        scope="read",
        query=(LIMIT, AFTER, REVOKED),
    ),
    Route(
        method="GET",
        path="/v1/guests/{name}",
        summary="Get a guest and its certificates.",
        build_request=make_broker_request_builder(wire.GetGuest, path=NAME_AS_LABEL),
        reply=wire.GuestView,
        scope="read",
    ),
    Route(
        method="POST",
        path="/v1/guests/{name}/certificate",
        summary="Issue a certificate from a CSR, creating the guest if needed.",
        body=wire.IssueGuestCertificateBody,
        build_request=make_broker_request_builder(wire.IssueGuestCertificate, path=NAME_AS_LABEL),
        reply=wire.GuestCertificateIssued,
        scope="invite",
    ),
    Route(
        method="POST",
        path="/v1/guests/{name}/names",
        summary="Add or remove names that a guest may use.",
        body=wire.ChangeGuestNamesBody,
        build_request=make_broker_request_builder(wire.ChangeGuestNames, path=NAME_AS_LABEL),
        reply=wire.GuestView,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/guests/{name}/probes",
        summary="Add or remove ports at which the CA checks a guest's certificate.",
        body=wire.GuestProbesBody,
        build_request=make_broker_request_builder(wire.ChangeGuestProbes, path=NAME_AS_LABEL),
        reply=wire.GuestView,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/guests/{name}/probes/check",
        summary="Start checking a guest's ports. Poll the guest until none is pending.",
        build_request=make_broker_request_builder(wire.CheckGuestProbes, path=NAME_AS_LABEL),
        reply=wire.GuestView,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/guests/{name}/grant",
        summary="Authorize a member to obtain a certificate for one of its services.",
        body=wire.AuthorizeServiceCertificateBody,
        build_request=make_broker_request_builder(
            wire.AuthorizeServiceCertificate, path=NAME_AS_LABEL
        ),
        reply=wire.GuestView,
        scope="admin",
    ),
    Route(
        method="POST",
        path="/v1/guests/{name}/revoke",
        summary="Revoke a guest and all its certificates, or one certificate or ACME account.",
        body=wire.GuestRevokeBody,
        build_request=make_broker_request_builder(wire.RevokeGuest, path=NAME_AS_LABEL),
        reply=Ack,
        scope="admin",
    ),
)
