"""API routes for backups and for exporting the CA certificates and CRLs."""

from broker.wire.backup import BackupListView, BackupView, CreateBackupBody, ListBackups, TakeBackup
from broker.wire.enrollment import CACertificatesAndCRLsReply
from workers.console.request_builder import make_broker_request_builder
from workers.shared.httpserver import routes
from workers.shared.httpserver.trust_cache import CACertificateAndCRLCache

CREATE_TIMEOUT_MS = 600_000
"""Time to copy, encrypt, read back and verify a journal of a million rows."""
LIST_TIMEOUT_MS = 30_000


_trust = CACertificateAndCRLCache()


async def _get_ca_certificates(
    _request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    return routes.make_json_response(await _trust.read(broker))


BACKUP_ROUTES = (
    routes.Route(
        method="GET",
        path="/v1/ca/trust",
        summary="Get the root and intermediate certificates and their CRLs.",
        reply=CACertificatesAndCRLsReply,
        serve=_get_ca_certificates,
        scope="read",
    ),
    routes.Route(
        method="GET",
        path="/v1/backups",
        summary="List the backups in the configured directory, newest first.",
        build_request=make_broker_request_builder(ListBackups),
        reply=BackupListView,
        timeout_ms=LIST_TIMEOUT_MS,
    ),
    routes.Route(
        method="POST",
        path="/v1/backups",
        idempotent=False,
        summary="Create a backup and respond once it has been verified.",
        body=CreateBackupBody,
        build_request=make_broker_request_builder(TakeBackup),
        reply=BackupView,
        timeout_ms=CREATE_TIMEOUT_MS,
    ),
)
