"""API routes for SSH certificates. Signing and revoking are closed to API tokens."""

from broker.wire import ssh as wire
from workers.console.request_builder import make_broker_request_builder
from workers.shared.httpserver.routes import IntQueryParameter, Route

SSH_ROUTES = (
    Route(
        method="GET",
        path="/v1/ssh/trust",
        summary="Get the SSH CA keys and the revoked SSH keys and serials.",
        build_request=make_broker_request_builder(wire.GetSSHTrust),
        reply=wire.SSHTrustView,
        scope="read",
    ),
    Route(
        method="GET",
        path="/v1/ssh/certificates",
        summary="List the newest SSH certificate of each host and user key.",
        build_request=lambda request: wire.ListSSHCertificates(
            request.get_int_query_parameter("after")
        ),
        reply=wire.SSHCertificatesView,
        scope="read",
        query=(IntQueryParameter(name="after", summary="`next_after` of the previous page."),),
    ),
    Route(
        method="POST",
        path="/v1/ssh/sign",
        summary="Certify a user's SSH key for some roles.",
        body=wire.SignSSHUserKeyBody,
        build_request=make_broker_request_builder(wire.SignSSHUserKey),
        reply=wire.SSHUserCertificate,
        scope="uid",
    ),
    Route(
        method="POST",
        path="/v1/ssh/revoke",
        summary="Permanently revoke an SSH user or key, and report which hosts enforce that.",
        body=wire.RevokeSSHUserBody,
        build_request=make_broker_request_builder(wire.RevokeSSHUser),
        reply=wire.SSHRevocationAnswer,
        scope="uid",
    ),
    Route(
        method="POST",
        path="/v1/ssh/revoke-ca",
        summary="Permanently revoke the SSH keys of replaced CAs. Supports dry_run.",
        body=wire.RevokeSSHCABody,
        build_request=make_broker_request_builder(wire.RevokeSSHCA),
        reply=wire.SSHCARevocationAnswer,
        scope="uid",
    ),
)
