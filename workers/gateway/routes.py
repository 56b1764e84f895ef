"""Route tables of the enrollment port and the mutual TLS (mesh) port."""

import ssl

from msgspec.structs import replace

from broker.wire import mesh_api
from broker.wire.base import Ack, copy_fields
from broker.wire.certificates.deployments import REPORTS_BYTES_MAX
from broker.wire.certificates.guests import (
    RELEASE_DRY_RUN_PATH,
    RELEASE_PATH,
    IssueServiceCertificate,
    ReleaseService,
    ReleaseServiceBody,
    RenewServiceBody,
    ServiceReleased,
)
from broker.wire.cluster import copy_transfer
from broker.wire.cluster.backup import OFFER_BYTES_MAX, BundleOfferBody, OfferTrustBundle
from broker.wire.cluster.failover_probes import HelloAnswer, KeyHolderProbe
from broker.wire.hosts import enrollment as wire
from broker.wire.hosts import renewal, roster
from broker.wire.people.ssh import CertifySSHHost, SSHHostCertificate, SSHHostKeyBody
from broker.wire.processes import remote_workers
from workers.gateway import request_rules
from workers.gateway.replication import GOSSIP_BODY_BYTES, REPLICA_ROUTES, SIGNING_TIMEOUT_MS
from workers.shared.httpserver import routes
from workers.shared.httpserver.trust_cache import CACertificateAndCRLCache
from workers.shared.trust_page.headers import CRL_TYPE, HTML_HEADERS, HTML_TYPE

PEM_CHAIN = "application/pem-certificate-chain"
BUNDLE_VERSION_QUERY = (
    routes.IntQueryParameter(
        name="after", summary="Sequence number of the caller's current bundle."
    ),
    routes.IntQueryParameter(name="term", summary="Term of the caller's current bundle."),
)
OFFER_BODY_BYTES = OFFER_BYTES_MAX * 4 // 3 + 1024
REKEY_TIMEOUT_MS = 30_000
INSTALL_TIMEOUT_MS = 120_000
"""If hooks take longer, the caller gets `timeout` and the member reports the result later."""
TEST_PAGE = b"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark"><link rel="icon" href="data:,">
<title>certmesh test page</title>
<body style="max-width: 36rem; margin: 3rem auto; padding: 1rem; font: 1rem/1.5 system-ui">
<h1>certmesh test page</h1>
<p>If this page opened without a warning, your device trusts the root certificate. You are done.
<p>If you had to click through a warning, it does not. Repeat the steps on the trust page.
"""


async def _serve_trust_test_page(
    _request: routes.HTTPRequest, _broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    return routes.HTTPResponse(TEST_PAGE, content_type=HTML_TYPE, headers=HTML_HEADERS)


def _build_join_request(request: routes.HTTPRequest) -> wire.JoinMeshRequest:
    body = request_rules.require_either_invite_or_totp(request.get_typed_body(mesh_api.JoinBody))
    return wire.JoinMeshRequest(
        host=body.host,
        csr=body.csr,
        sans=body.sans,
        invite_secret=body.invite,
        totp_code=body.totp,
        ticket_hash=body.ticket_hash,
        nonce=body.nonce,
        addresses=body.addresses,
        mesh_port=body.mesh_port,
        enroll_port=body.enroll_port,
        source=request.caller.source,
    )


def _build_poll_pending_join_request(request: routes.HTTPRequest) -> wire.PollPendingJoinRequest:
    return wire.PollPendingJoinRequest(
        ticket_id=request.parameters["ticket"],
        ticket_secret=request_rules.require_join_ticket_bearer_secret(request),
    )


def _build_root_pem_response(
    answer: wire.CACertificatesAndCRLsReply, _request: routes.HTTPRequest
) -> routes.HTTPResponse:
    pem = ssl.DER_cert_to_PEM_cert(answer.root)
    return routes.HTTPResponse(pem.encode(), content_type=PEM_CHAIN)


_trust = CACertificateAndCRLCache()


async def _serve_der_crl(
    request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    answer = await _trust.read(broker)
    return request_rules.build_der_crl_response(answer.crl, answer.crl_number, request.etag)


async def _serve_pem_crls(
    request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    answer = await _trust.read(broker)
    crls = (answer.crl, answer.root_crl, *answer.other_lists)
    return request_rules.build_pem_crl_response(crls, answer.crl_number, request.etag)


def _build_renew_request(request: routes.HTTPRequest) -> renewal.RenewCallerCertificate:
    return renewal.RenewCallerCertificate(
        peer=request.peer, csr=request.get_typed_body(mesh_api.RenewCertificateBody).csr
    )


def _build_renew_service_certificate_request(
    request: routes.HTTPRequest,
) -> IssueServiceCertificate:
    body = request.get_typed_body(RenewServiceBody)
    return IssueServiceCertificate(
        request.parameters["name"],
        body.csr,
        request.peer,
        body.dns_common_name,
        body.unless_names_match,
        body.names,
        body.use,
    )


def _build_release_service_request(request: routes.HTTPRequest) -> ReleaseService:
    body = request.get_typed_body(ReleaseServiceBody)
    return ReleaseService(
        request.parameters["name"],
        body.names,
        request.peer,
        body.serial,
        body.requests_only,
        body.dry_run,
    )


def _build_release_dry_run_request(request: routes.HTTPRequest) -> ReleaseService:
    return replace(_build_release_service_request(request), dry_run=True)


def _build_certify_ssh_host_request(request: routes.HTTPRequest) -> CertifySSHHost:
    body = request.get_typed_body(SSHHostKeyBody)
    return CertifySSHHost(body.public_key, body.served_serial, request.peer, body.proofs)


def _build_renew_expired_certificate_request(
    request: routes.HTTPRequest,
) -> renewal.RenewExpiredCertificate:
    """Build the broker request that renews an already expired certificate."""
    body = request.get_typed_body(mesh_api.RenewExpiredBody)
    return renewal.RenewExpiredCertificate(
        leaf=body.leaf, csr=body.csr, signature=body.signature, source=request.caller.source
    )


def _build_request_for_revoked_test_certs(
    request: routes.HTTPRequest,
) -> renewal.IssueCRLTestCertificates:
    """Build the broker request for revoked certificates that test a service's CRL."""
    return renewal.IssueCRLTestCertificates(
        peer=request.peer, csr=request.get_typed_body(mesh_api.CRLTestCertificatesBody).csr
    )


def _build_report_installed_certificate_request(
    request: routes.HTTPRequest,
) -> renewal.ReportInstalledCertificate:
    body = request.get_typed_body(mesh_api.ReportInstalledCertificateBody)
    return renewal.ReportInstalledCertificate(
        serial=body.serial, state=body.state, detail=body.detail, peer=request.peer
    )


def _build_heartbeat_request(request: routes.HTTPRequest) -> roster.RecordHeartbeat:
    body = request.get_typed_body(roster.HeartbeatBody)
    return copy_fields(roster.RecordHeartbeat, body, peer=request.peer)


def _build_key_holder_probe_request(request: routes.HTTPRequest) -> KeyHolderProbe:
    body = request.get_typed_body(mesh_api.KeyHolderProbeBody)
    return KeyHolderProbe(peer=request.peer, claim=body.claim, gossip=body.gossip)


def _build_trust_bundle_request(request: routes.HTTPRequest) -> roster.GetTrustBundle:
    term, sequence = request_rules.parse_client_trust_bundle_version(request)
    return roster.GetTrustBundle(after=sequence, after_term=term, peer=request.caller.peer)


def _build_bundle_offer_request(request: routes.HTTPRequest) -> OfferTrustBundle:
    return OfferTrustBundle(request.get_typed_body(BundleOfferBody).bundle, request.caller.source)


def _build_rekey_request(request: routes.HTTPRequest) -> renewal.StartRekey:
    body = request.get_typed_body(mesh_api.RekeyCSRRequestBody)
    return renewal.StartRekey(peer=request.peer, term=body.term, mandate=body.mandate)


def _build_certificate_install_request(
    request: routes.HTTPRequest,
) -> renewal.StartCertificateInstall:
    body = request.get_typed_body(mesh_api.InstallCertificateBody)
    return renewal.StartCertificateInstall(
        peer=request.peer,
        leaf=body.leaf,
        issuing=body.issuing,
        term=body.term,
        mandate=body.mandate,
        cross=body.cross,
    )


def _build_register_worker_key_request(
    request: routes.HTTPRequest,
) -> remote_workers.RegisterRemoteWorkerKey:
    return remote_workers.RegisterRemoteWorkerKey(
        peer=request.peer,
        public_key=request.get_typed_body(remote_workers.RegisterRemoteWorkerKeyBody).public_key,
    )


def _build_copy_chunk_request(request: routes.HTTPRequest) -> copy_transfer.ReadCopyChunk:
    position = request.get_typed_body(copy_transfer.CopyPosition)
    return copy_transfer.ReadCopyChunk(request.peer, position)


def _build_copy_chunk_response(
    chunk: copy_transfer.CopyChunk, _request: routes.HTTPRequest
) -> routes.HTTPResponse:
    return routes.HTTPResponse(chunk.data, content_type=request_rules.OCTET_STREAM)


ENROLL_ROUTES = (
    routes.Route(
        method="GET",
        path="/",
        summary="Show a page that opens without a warning once a browser trusts the root.",
        reply=Ack,
        serve=_serve_trust_test_page,
        media="text/html",
    ),
    routes.Route(
        method="GET",
        path="/v1/mesh",
        summary="Get the mesh ID, root fingerprint, term and whether enrollment is open.",
        build_request=lambda _request: wire.GetPublicMeshInfo(),
        reply=wire.PublicMeshInfoReply,
    ),
    routes.Route(
        method="POST",
        path="/v1/join",
        summary="Submit a CSR and a credential; returns a certificate or a ticket to poll.",
        body=mesh_api.JoinBody,
        build_request=_build_join_request,
        reply=wire.JoinAnswer,
        render=request_rules.build_join_response,
        statuses=(200, 202),
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    routes.Route(
        method="GET",
        path="/v1/join/{ticket}",
        summary="Poll a pending join request. Requires the ticket secret as a bearer token.",
        build_request=_build_poll_pending_join_request,
        reply=wire.JoinAnswer,
        render=request_rules.build_join_response,
        statuses=(200, 202),
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    routes.Route(
        method="POST",
        path="/v1/renew-expired",
        summary="Renew an expired or not yet valid certificate by signing with its key.",
        body=mesh_api.RenewExpiredBody,
        build_request=_build_renew_expired_certificate_request,
        reply=renewal.RenewalAnswer,
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    routes.Route(
        method="GET",
        path="/v1/ca.pem",
        summary="Download the root certificate. Verify its fingerprint before trusting it.",
        build_request=lambda _request: wire.GetCACertificatesAndCRLs(),
        reply=wire.CACertificatesAndCRLsReply,
        render=_build_root_pem_response,
        media=PEM_CHAIN,
    ),
    routes.Route(
        method="GET",
        path="/v1/crl.der",
        summary="Download the latest CRL as DER.",
        reply=wire.CACertificatesAndCRLsReply,
        serve=_serve_der_crl,
        media=CRL_TYPE,
        statuses=(200, 304),
    ),
    routes.Route(
        method="GET",
        path="/v1/crl.pem",
        summary="Download the intermediate and root CRLs as PEM, for nginx or PostgreSQL.",
        reply=wire.CACertificatesAndCRLsReply,
        serve=_serve_pem_crls,
        media=request_rules.PEM_TYPE,
        statuses=(200, 304),
    ),
    routes.Route(
        method="GET",
        path="/v1/bundle",
        summary="Get the signed trust bundle if it is newer than ?term and ?after.",
        build_request=_build_trust_bundle_request,
        reply=roster.TrustBundleReply,
        render=request_rules.build_trust_bundle_response,
        statuses=(200, 304),
        query=BUNDLE_VERSION_QUERY,
        media=request_rules.OCTET_STREAM,
    ),
    routes.Route(
        method="POST",
        path="/v1/bundle",
        summary="Exchange signed trust bundles, which stops a key holder that was replaced.",
        body=BundleOfferBody,
        body_bytes=OFFER_BODY_BYTES,
        build_request=_build_bundle_offer_request,
        reply=roster.TrustBundleReply,
        render=request_rules.build_trust_bundle_response,
        statuses=(200, 304),
        media=request_rules.OCTET_STREAM,
    ),
    routes.Route(
        method="GET",
        path="/v1/handover",
        summary="Get the last bundle of a replaced CA, for hosts that missed the rollover.",
        build_request=lambda _request: roster.GetTrustBundle(handover=True),
        reply=roster.TrustBundleReply,
        render=request_rules.build_trust_bundle_response,
        media=request_rules.OCTET_STREAM,
        statuses=(200, 304),
    ),
)

MESH_ROUTES = (
    routes.Route(
        method="POST",
        path="/v1/renew",
        summary="Renew the caller's own certificate from a new CSR.",
        body=mesh_api.RenewCertificateBody,
        build_request=_build_renew_request,
        reply=renewal.RenewalAnswer,
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    routes.Route(
        method="POST",
        path="/v1/services/{name}/renew",
        summary="Renew the certificate of one of the caller's services, with its granted names.",
        body=RenewServiceBody,
        build_request=_build_renew_service_certificate_request,
        reply=renewal.RenewalAnswer,
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    routes.Route(
        method="POST",
        path=RELEASE_PATH,
        summary="Give up some or all names of one of the caller's services.",
        body=ReleaseServiceBody,
        build_request=_build_release_service_request,
        reply=ServiceReleased,
    ),
    routes.Route(
        method="POST",
        path=RELEASE_DRY_RUN_PATH,
        summary="Check whether the caller could give up those names, and change nothing.",
        body=ReleaseServiceBody,
        build_request=_build_release_dry_run_request,
        reply=ServiceReleased,
    ),
    routes.Route(
        method="POST",
        path="/v1/ssh/host",
        summary="Get a certificate for the caller's SSH host key, renewing it if it is due.",
        body=SSHHostKeyBody,
        build_request=_build_certify_ssh_host_request,
        reply=SSHHostCertificate,
        timeout_ms=SIGNING_TIMEOUT_MS,
    ),
    routes.Route(
        method="POST",
        path="/v1/listed",
        summary="Issue two already revoked certificates to test which CRL a service has loaded.",
        body=mesh_api.CRLTestCertificatesBody,
        build_request=_build_request_for_revoked_test_certs,
        reply=renewal.CRLTestCertificatesReply,
    ),
    routes.Route(
        method="POST",
        path="/v1/installed",
        summary="Report which certificate the caller serves after an installation.",
        body=mesh_api.ReportInstalledCertificateBody,
        build_request=_build_report_installed_certificate_request,
        reply=Ack,
    ),
    routes.Route(
        method="POST",
        path="/v1/heartbeat",
        summary="Send a host heartbeat. The reply identifies the primary.",
        body=roster.HeartbeatBody,
        body_bytes=GOSSIP_BODY_BYTES + REPORTS_BYTES_MAX,
        build_request=_build_heartbeat_request,
        reply=roster.HeartbeatAnswer,
    ),
    routes.Route(
        method="POST",
        path="/v1/hello",
        summary="Exchange role reports and signed leader heartbeats between key holders.",
        body=mesh_api.KeyHolderProbeBody,
        body_bytes=GOSSIP_BODY_BYTES,
        build_request=_build_key_holder_probe_request,
        reply=HelloAnswer,
    ),
    routes.Route(
        method="GET",
        path="/v1/bundle",
        summary="Get the signed trust bundle if it is newer than ?term and ?after.",
        build_request=_build_trust_bundle_request,
        reply=roster.TrustBundleReply,
        render=request_rules.build_trust_bundle_response,
        statuses=(200, 304),
        query=BUNDLE_VERSION_QUERY,
        media=request_rules.OCTET_STREAM,
    ),
    routes.Route(
        method="GET",
        path="/v1/crl.pem",
        summary="Download the intermediate and root CRLs as PEM.",
        reply=wire.CACertificatesAndCRLsReply,
        serve=_serve_pem_crls,
        media=request_rules.PEM_TYPE,
        statuses=(200, 304),
    ),
    routes.Route(
        method="GET",
        path="/v1/whoami",
        summary="Get the caller's name, serial number and role as known to the CA.",
        build_request=lambda request: roster.WhoAmI(peer=request.peer),
        reply=roster.WhoAmIAnswer,
    ),
    routes.Route(
        method="POST",
        path="/v1/leave",
        summary="Leave the mesh, revoking the caller's certificates and releasing its name.",
        build_request=lambda request: roster.LeaveMesh(peer=request.peer),
        reply=Ack,
    ),
    routes.Route(
        method="POST",
        path="/v1/renewal/csr",
        summary="Request a CSR with a new key from this host. Called by a key holder.",
        body=mesh_api.RekeyCSRRequestBody,
        build_request=_build_rekey_request,
        reply=renewal.RekeyCSRReply,
        timeout_ms=REKEY_TIMEOUT_MS,
    ),
    routes.Route(
        method="POST",
        path="/v1/renewal/install",
        summary="Deliver a renewed certificate to this host. Called by a key holder.",
        body=mesh_api.InstallCertificateBody,
        build_request=_build_certificate_install_request,
        reply=renewal.CertificateInstallReply,
        timeout_ms=INSTALL_TIMEOUT_MS,
    ),
    routes.Route(
        method="POST",
        path="/v1/worker",
        summary="Bind the CURVE key of the caller's renewal workers to its grant.",
        body=remote_workers.RegisterRemoteWorkerKeyBody,
        build_request=_build_register_worker_key_request,
        reply=remote_workers.RemoteWorkerConnectionInfo,
    ),
    routes.Route(
        method="POST",
        path=copy_transfer.PATH,
        summary="Download a chunk of the encrypted backup. Only for hosts that keep copies.",
        body=copy_transfer.CopyPosition,
        build_request=_build_copy_chunk_request,
        reply=copy_transfer.CopyChunk,
        render=_build_copy_chunk_response,
        media=request_rules.OCTET_STREAM,
    ),
    *REPLICA_ROUTES,
)
