"""Messages for renewing certificates and reporting their deployment."""

from typing import Annotated

from msgspec import Meta

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Ack, Body, Reply, Request, with_schema_name
from broker.wire.certificates.deployments import DeploymentReports
from broker.wire.certificates.local_names import NAMES_MAX
from broker.wire.cluster.signed_statements import CSROwnershipProof, SignedRenewalAuthorization
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import DER, Count, Hex, LeaseId, ServedState, Term, Text, UnixSeconds
from broker.wire.people.ssh_trust import SSHHostReport


class RenewWithLease(Request, frozen=True, tag="renew-with-lease"):
    """Submit a member's CSR for signing, from the worker that leased that member's renewal.

    A remote worker must include the member's `proof` that it created the CSR.
    """

    lease_id: LeaseId
    csr: DER
    proof: CSROwnershipProof | None = None


@with_schema_name("RenewBody")
class RenewCertificateBody(Body, frozen=True):
    """Body of POST /v1/renew."""

    csr: DER


class RenewCallerCertificate(
    RenewCertificateBody, Request, frozen=True, kw_only=True, tag="renew-as-peer"
):
    """Renew a member's certificate at the member's own request, over the mutual TLS port."""

    peer: AuthenticatedPeer


class RenewalAnswer(Reply, frozen=True, tag="renewal-answer"):
    """The reply to a renewal request, containing the new certificate."""

    issued: IssuedCertificateChain


@with_schema_name("ListedBody")
class CRLTestCertificatesBody(Body, frozen=True):
    """Body of POST /v1/listed: a CSR for revoked test certificates.

    A member presents those certificates to its own services to find out which CRL they have loaded.
    """

    csr: DER


class IssueCRLTestCertificates(
    CRLTestCertificatesBody, Request, frozen=True, kw_only=True, tag="sign-listed"
):
    """Issue revoked certificates, so a member can test which CRL its services have loaded."""

    peer: AuthenticatedPeer


CRL_REISSUE_BITS = 8
"""CRLs whose numbers differ only in this many low bits have the same revocations."""


@with_schema_name("ListedAnswer")
class CRLTestCertificatesReply(Reply, frozen=True, tag="listed-answer"):
    """Two revoked test certificates for the CSR's key, which expire within a minute.

    `newest` is listed in CRL `crl_number` but in no earlier one. `always` is listed in every CRL.
    """

    crl_number: Count
    newest: DER
    always: DER
    issuing: DER


@with_schema_name("InstalledBody")
class ReportInstalledCertificateBody(Body, frozen=True):
    """Body of POST /v1/installed."""

    serial: Hex
    state: ServedState
    detail: Text = ""


class ReportInstalledCertificate(
    ReportInstalledCertificateBody, Request, frozen=True, kw_only=True, tag="report-installed"
):
    """A host reports which certificate it serves after an installation.

    `peer` is set if the report came over the mesh port. Otherwise it is from the local renewal
    worker, about this node. The serial must have been issued to that host.
    """

    peer: AuthenticatedPeer | None = None


class ReportOwnCertificate(Request, frozen=True, tag="note-own-certificate"):
    """The local renewal worker reports this node's live certificate and its deployment status.

    If there is no usable certificate on disk, `present` is false and the other fields are zero or
    empty. `roots` are the pins of the roots in the chain file, the certificate's own root first.
    `damage` describes a problem with the latest version on disk, which calls for a new certificate.
    `issuing` is the intermediate certificate in the chain file. `deployments` lists the node's
    service certificates, and is None from a worker that does not monitor them. `local_names`
    are those that the services want announced.
    """

    present: bool
    serial: Hex
    not_before: UnixSeconds
    not_after: UnixSeconds
    state: ServedState
    detail: Text
    roots: Annotated[tuple[Hex, ...], Meta(max_length=4)] = ()
    damage: Text = ""
    issuing: DER = b""
    ssh: SSHHostReport | None = None
    deployments: DeploymentReports | None = ()
    local_names: Annotated[tuple[Text, ...], Meta(max_length=NAMES_MAX)] = ()


@with_schema_name("RekeyBody")
class RekeyCSRRequestBody(Body, frozen=True):
    """Body of POST /v1/renewal/csr. `term` is the calling primary's term."""

    term: Term
    mandate: SignedRenewalAuthorization | None = None


class StartRekey(RekeyCSRRequestBody, Request, frozen=True, kw_only=True, tag="start-rekey"):
    """Ask this member to generate a new key and CSR, for a CA-initiated renewal.

    The request comes from a CA key holder through the gateway. The `RekeyCSRReply` is sent once the
    local renewal worker has created the CSR. If `mandate` (a signed renewal authorization) is set,
    the caller is a remote worker acting for the CA.
    """

    peer: AuthenticatedPeer


@with_schema_name("RekeyAnswer")
class RekeyCSRReply(Reply, frozen=True, tag="rekey-answer"):
    """The CSR for a new key, which stays in the member's pending directory.

    `proof` is signed with the key of the live certificate.
    """

    csr: DER
    proof: CSROwnershipProof | None = None


@with_schema_name("InstallBody")
class InstallCertificateBody(Body, frozen=True):
    """Body of POST /v1/renewal/install."""

    leaf: DER
    issuing: DER
    term: Term
    mandate: SignedRenewalAuthorization | None = None
    cross: DER = b""


class StartCertificateInstall(
    InstallCertificateBody, Request, frozen=True, kw_only=True, tag="start-install"
):
    """Install the certificate that the CA issued for this member's newly generated key.

    The `CertificateInstallReply` is sent after installation, hooks and probes, which may take as
    long as the hooks' timeouts.
    """

    peer: AuthenticatedPeer


class RenewExpiredBody(Body, frozen=True):
    """Body of POST /v1/renew-expired: a request to renew an already expired certificate."""

    leaf: DER
    csr: DER
    signature: Annotated[bytes, Meta(max_length=128)]


class RenewExpiredCertificate(
    RenewExpiredBody, Request, frozen=True, kw_only=True, tag="renew-expired"
):
    """Renew an expired certificate on the enrollment port, within `expired_grace`.

    This also applies to a certificate that is not yet valid. `signature` is made with the old key
    over `build_expired_cert_statement` of the mesh ID, the old certificate and the CSR. The reply
    is a `RenewalAnswer`.
    """

    source: Text


@with_schema_name("InstallAnswer")
class CertificateInstallReply(Reply, frozen=True, tag="install-answer"):
    """The result of installing a certificate on a member."""

    serial: Hex
    state: ServedState
    detail: Text
    hook_ms: Count = 0


class StartHookTest(Request, frozen=True, tag="start-hook-trial"):
    """Test one of this node's hooks. The reply is sent when the hook has finished."""

    hook: Text
    operator: Text


@with_schema_name("HookTrialAnswer")
class HookTestReply(Reply, frozen=True, tag="hook-trial-answer"):
    """The result of a hook test, with fields as in `HookRun`. The output is in the hook log."""

    exit: int | None
    took_ms: Count
    timed_out: bool


@endpoint("POST /v1/certificate/renew", "Renew this host's certificate now.", scope="admin")
class ForceRenewal(APIRequest[Ack], frozen=True, tag="force-renewal"):
    """Renew this node's certificate now, even if it is not due."""

    operator: Text = ""


@endpoint(
    "POST /v1/deployments/wake",
    "Have this host read its services' files now.",
    scope="uid",
    idempotent=False,
)
class WakeRenewalWorkers(APIRequest[Ack], frozen=True, tag="wake-renewal-workers"):
    """Start the renewal workers' next iteration now. It does only what is due."""
