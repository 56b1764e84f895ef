"""The API route that lists SSH certificates."""

from broker.wire.people import ssh as wire
from workers.shared.httpserver.routes import IntQueryParameter, Route

SSH_ROUTES = (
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
)
