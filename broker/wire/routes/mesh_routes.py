"""The routes of the mesh port, whose callers authenticate with mutual TLS."""

from msgspec.structs import replace

from broker.wire.authority import key_slots
from broker.wire.base import Ack
from broker.wire.certificates import acme, deployments, guests
from broker.wire.cluster import copy_transfer, failover_probes, forwarding, replication, twins
from broker.wire.hosts import renewal, roster
from broker.wire.people import sites, ssh
from broker.wire.processes import remote_workers
from broker.wire.revocation import reports, site_lists, site_reports
from broker.wire.routes import enroll_routes
from broker.wire.routes.declaration import OCTET_STREAM, SIGNING_TIMEOUT_MS, NodeRoute, list_routes

GOSSIP_BODY_BYTES = 32_768
"""Fits eight signed heartbeats and a signed journal head.

It overrides the configured body limit, which must not be able to break failover.
"""
MERGE_BODY_BYTES = 1_052_672
"""The largest journal page in base64, plus the surrounding JSON."""

RENEW = NodeRoute(
    method="POST",
    path="/v1/renew",
    summary="Renew the caller's own certificate from a new CSR.",
    body=renewal.RenewCertificateBody,
    request=renewal.RenewCallerCertificate,
    reply=renewal.RenewalAnswer,
    timeout_ms=SIGNING_TIMEOUT_MS,
)

RENEW_SERVICE = NodeRoute(
    method="POST",
    path="/v1/services/{name}/renew",
    summary="Renew the certificate of one of the caller's services, with its granted names.",
    body=guests.RenewServiceBody,
    request=guests.IssueServiceCertificate,
    reply=renewal.RenewalAnswer,
    path_fields={"name": "label"},
    timeout_ms=SIGNING_TIMEOUT_MS,
)

RELEASE_SERVICE = NodeRoute(
    method="POST",
    path=guests.RELEASE_PATH,
    summary="Give up some or all names of one of the caller's services.",
    body=guests.ReleaseServiceBody,
    request=guests.ReleaseService,
    reply=guests.ServiceReleased,
    path_fields={"name": "label"},
)

RELEASE_SERVICE_DRY_RUN = NodeRoute(
    method="POST",
    path=f"{guests.RELEASE_PATH}/dry-run",
    summary="Check whether the caller could give up those names, and change nothing.",
    body=guests.ReleaseServiceBody,
    request=guests.ReleaseService,
    reply=guests.ServiceReleased,
    path_fields={"name": "label"},
    fixed={"dry_run": True},
)
"""The route to which 0.7.0 sends a dry run."""

START_SITE_LIST = NodeRoute(
    method="POST",
    path=sites.LIST_PATH,
    summary="Give one of the caller's services its first list of whom it admits, or shorten it.",
    body=sites.StartSiteListBody,
    request=sites.StartSiteList,
    reply=sites.SiteListStarted,
    path_fields={"name": "label"},
)

COMPARE_SITE_LISTS = NodeRoute(
    method="POST",
    path=sites.COMPARE_PATH,
    summary="Compare the lists of the caller's services with those that it wants.",
    body=sites.CompareListsBody,
    request=sites.CompareLists,
    reply=sites.ListsCompared,
)

FIND_HOLDERS = NodeRoute(
    method="POST",
    path=sites.FIND_PATH,
    summary="Ask which names in the URL of the caller's check belong to no holder.",
    body=sites.FindHoldersBody,
    request=sites.FindHolders,
    reply=sites.HoldersMissing,
)

CERTIFY_SSH_HOST = NodeRoute(
    method="POST",
    path="/v1/ssh/host",
    summary="Get a certificate for the caller's SSH host key, renewing it if it is due.",
    body=ssh.SSHHostKeyBody,
    request=ssh.CertifySSHHost,
    reply=ssh.SSHHostCertificate,
    timeout_ms=SIGNING_TIMEOUT_MS,
)

CRL_TEST_CERTIFICATES = NodeRoute(
    method="POST",
    path="/v1/listed",
    summary="Issue two already revoked certificates to test which CRL a service has loaded.",
    body=renewal.CRLTestCertificatesBody,
    request=renewal.IssueCRLTestCertificates,
    reply=renewal.CRLTestCertificatesReply,
)

REPORT_INSTALLED = NodeRoute(
    method="POST",
    path="/v1/installed",
    summary="Report which certificate the caller serves after an installation.",
    body=renewal.ReportInstalledCertificateBody,
    request=renewal.ReportInstalledCertificate,
    reply=Ack,
)

HEARTBEAT = NodeRoute(
    method="POST",
    path="/v1/heartbeat",
    summary="Send a host heartbeat. The reply identifies the primary.",
    body=roster.HeartbeatBody,
    request=roster.RecordHeartbeat,
    reply=roster.HeartbeatAnswer,
    body_bytes=GOSSIP_BODY_BYTES
    + deployments.REPORTS_BYTES_MAX
    + site_lists.REPORT_BYTES_MAX
    + site_reports.REPORT_BYTES_MAX,
)

PROBE_KEY_HOLDER = NodeRoute(
    method="POST",
    path="/v1/hello",
    summary="Exchange role reports and signed leader heartbeats between key holders.",
    body=failover_probes.KeyHolderProbeBody,
    request=failover_probes.KeyHolderProbe,
    reply=failover_probes.HelloAnswer,
    body_bytes=GOSSIP_BODY_BYTES,
)

BUNDLE = enroll_routes.BUNDLE

CRL_PEM = replace(enroll_routes.CRL_PEM, summary="Download the intermediate and root CRLs as PEM.")

WHOAMI: NodeRoute[None, roster.WhoAmIAnswer] = NodeRoute(
    method="GET",
    path="/v1/whoami",
    summary="Get the caller's name, serial number and role as known to the CA.",
    request=roster.WhoAmI,
    reply=roster.WhoAmIAnswer,
)

LEAVE: NodeRoute[None, Ack] = NodeRoute(
    method="POST",
    path="/v1/leave",
    summary="Leave the mesh, revoking the caller's certificates and releasing its name.",
    request=roster.LeaveMesh,
    reply=Ack,
)

REKEY = NodeRoute(
    method="POST",
    path="/v1/renewal/csr",
    summary="Request a CSR with a new key from this host. Called by a key holder.",
    body=renewal.RekeyCSRRequestBody,
    request=renewal.StartRekey,
    reply=renewal.RekeyCSRReply,
    timeout_ms=30_000,
)

INSTALL = NodeRoute(
    method="POST",
    path="/v1/renewal/install",
    summary="Deliver a renewed certificate to this host. Called by a key holder.",
    body=renewal.InstallCertificateBody,
    request=renewal.StartCertificateInstall,
    reply=renewal.CertificateInstallReply,
    timeout_ms=120_000,
)
"""If hooks take longer, the caller gets `timeout` and the member reports the result later."""

REGISTER_WORKER_KEY = NodeRoute(
    method="POST",
    path="/v1/worker",
    summary="Bind the CURVE key of the caller's renewal workers to its grant.",
    body=remote_workers.RegisterRemoteWorkerKeyBody,
    request=remote_workers.RegisterRemoteWorkerKey,
    reply=remote_workers.RemoteWorkerConnectionInfo,
)

BACKUP_COPY = NodeRoute(
    method="POST",
    path="/v1/backup-copy",
    summary="Download a chunk of the encrypted backup. Only for hosts that keep copies.",
    body=copy_transfer.CopyPosition,
    request=copy_transfer.ReadCopyChunk,
    reply=copy_transfer.CopyChunk,
    body_field="position",
    media=OCTET_STREAM,
)

READ_JOURNAL = NodeRoute(
    method="POST",
    path="/v1/replica/events",
    summary="Fetch journal entries after the standby's position (long poll).",
    body=replication.JournalLongPollBody,
    request=replication.ReadJournal,
    reply=replication.JournalPageReply,
    body_bytes=GOSSIP_BODY_BYTES,
    media=OCTET_STREAM,
)

MERGE_ENTRIES = NodeRoute(
    method="POST",
    path="/v1/replica/adopt",
    summary="Submit the entries that a former primary wrote during a partition.",
    body=replication.MergeUnreplicatedEntriesBody,
    request=replication.MergeUnreplicatedEntries,
    reply=replication.MergeUnreplicatedEntriesReply,
    body_bytes=MERGE_BODY_BYTES,
    timeout_ms=30_000,
)

REPORT_REVOCATIONS = NodeRoute(
    method="POST",
    path="/v1/revocations",
    summary="Submit a signed bundle or CRL with revocations that the primary has lost.",
    body=reports.RevocationProof,
    request=reports.ReportRevocations,
    reply=reports.RevocationsAdopted,
    body_field="proof",
    body_bytes=MERGE_BODY_BYTES,
    timeout_ms=30_000,
)

PROBE_TWIN = NodeRoute(
    method="POST",
    path="/v1/twin",
    summary="Exchange reports and trust bundles with a copy of this key holder's disk.",
    body=twins.TwinReport,
    request=twins.TwinProbe,
    reply=twins.TwinAnswer,
    body_field="report",
    body_bytes=MERGE_BODY_BYTES,
    timeout_ms=30_000,
)

FETCH_CA_KEY = NodeRoute(
    method="POST",
    path="/v1/standby/accept",
    summary="Fetch a CA key, encrypted to the one-time key of a nominee or standby.",
    body=replication.FetchCAKeyBody,
    request=replication.FetchCAKey,
    reply=replication.EncryptedCAKeyPackage,
    timeout_ms=SIGNING_TIMEOUT_MS,
)

STANDBY_READY: NodeRoute[None, Ack] = NodeRoute(
    method="POST",
    path="/v1/standby/ready",
    summary="Report that a nominee has received and verified the CA key.",
    request=replication.ReportStandbyReady,
    reply=Ack,
    timeout_ms=SIGNING_TIMEOUT_MS,
)

STORE_KEY_SHARE = NodeRoute(
    method="POST",
    path="/v1/unlock/keep",
    summary="Store a key holder's share of a slot secret on this host.",
    body=key_slots.StoreKeyShareBody,
    request=key_slots.StoreKeyShare,
    reply=Ack,
)

FETCH_KEY_SHARE = NodeRoute(
    method="POST",
    path="/v1/unlock/ask",
    summary="Retrieve the caller's key share to unlock its CA key. Denied once it is revoked.",
    body=key_slots.KeyShareRequestBody,
    request=key_slots.FetchKeyShare,
    reply=key_slots.KeyShareReply,
)

RELAY_ACME = NodeRoute(
    method="POST",
    path="/v1/acme/relay",
    summary="Relay an ACME request from a standby to the primary.",
    body=acme.ACMERelayBody,
    request=acme.HandleRelayedACMERequest,
    reply=acme.RelayedACMEReply,
    timeout_ms=SIGNING_TIMEOUT_MS,
)

FORWARD = NodeRoute(
    method="POST",
    path="/v1/admin/forward",
    summary="Forward an admin API request from a standby to the primary.",
    body=forwarding.ForwardBody,
    reply=forwarding.ForwardedReply,
    body_bytes=forwarding.ENVELOPE_BYTES_MAX * 4 // 3 + 1024,
    timeout_ms=30_000,
)

ROUTES = list_routes(globals())
