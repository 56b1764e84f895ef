"""Messages about this node's CA: creation, locking and key slots."""

from typing import Annotated

from msgspec import Meta

from broker.wire.api import APIRequest, endpoint
from broker.wire.authority.policy import Patterns, Policy
from broker.wire.authority.root_key import KitText, RootKeySharing
from broker.wire.authority.root_kind import EarlierRoot, RootKind
from broker.wire.base import Body, RedactedRepr, Reply, with_schema_name
from broker.wire.ids import DER, PEM, CAState, Hex, Host, Term, Text, UnixSeconds
from broker.wire.monitoring.problems import Problem

UNLOCK_TIMEOUT_MS = 30_000
PassphraseText = Annotated[str, Meta(min_length=1, max_length=1024)]
_ShortPassphraseText = Annotated[str, Meta(min_length=1, max_length=256)]
OptionalPassphraseText = Annotated[str, Meta(max_length=256)]
Passphrase = Annotated[bytes, Meta(max_length=1024)]


class CreateMeshParams(RedactedRepr, Body, frozen=True):
    """JSON input of `python -m broker create`: all the choices made by `certmesh init`.

    It is passed on standard input so that the passphrase never appears in argv or the environment.
    `credential` adds a key file slot, so that the node unlocks itself at boot. `outside` is an
    external root that devices already trust, with any intermediate that will cross-sign.
    `outside_key` is used once and never stored. `domains` and `networks` are added to the policy.
    """

    name: Text
    passphrase: str
    credential: bool
    enrollment_open: bool
    policy: Policy
    outside: tuple[DER, ...] = ()
    outside_key: bytes = b""
    domains: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    crl_url: str = ""
    critical_constraints: bool = False
    root_kind: RootKind = "private"
    host_domain: str = ""
    backup_copies: bool = False
    reporters: bool = False


class CreateMeshResult(RedactedRepr, Body, frozen=True):
    """JSON output of `python -m broker create`, shown once by `certmesh init`.

    `recovery` is the secret of the recovery kit. `warnings` are messages about the policy.
    """

    mesh_id: Hex
    name: Text
    domain: Host
    pin: Hex
    host: Host
    totp_uri: Text
    totp_key: Text
    recovery: Text = ""
    warnings: tuple[Text, ...] = ()
    permitted_names: tuple[Text, ...] = ()
    permitted_networks: tuple[Text, ...] = ()
    host_domain: Text = ""
    problems: tuple[Problem, ...] = ()
    kit_id: Text = ""


class MeshOptions(Body, frozen=True):
    """JSON output of `python -m broker options`: what a repeated `init` compares its options with.

    `has_external_root` is also true while the cross-signature is pending.
    """

    policy: Policy
    enrollment_open: bool
    has_external_root: bool


@with_schema_name("SlotView")
class KeySlotView(Body, frozen=True):
    """A key slot: one way to unlock the CA.

    For a peer slot, `peer` is the host that must consent.
    """

    slot_id: Text
    kind: Text
    created_at: UnixSeconds
    peer: Text = ""


@with_schema_name("AuthorityView")
class CAInfoView(Reply, frozen=True, tag="authority-view"):
    """Public information about the CA.

    `root_key` is the host on which the passphrase opens the root key, if any. If
    `root_key_sharing` is `shared`, the recovery kit opens it on every key holder. `kit_id` names
    the current recovery kit.

    `outside_root` names the external root that cross-signed this CA, or was asked to.
    `outside_until` is the expiry of the cross-signature.

    `permitted_names`, `permitted_networks`, `critical_constraints` and `crl_url` describe the
    intermediate. `root_constraints` lists the domains and networks that the root permits, and is
    empty if the root is unconstrained. `warnings` name clients that will reject the chain.

    The root's limits do not bind the keys of `earlier_roots`. `unlimited_cross_signers` names the
    CAs whose cross-certificate for this root has no name constraints. `root_is_for_tls` means that
    the root excludes other purposes, such as email and code signing.
    """

    state: CAState
    mesh_name: Text
    domain: Host
    pin: Hex
    term: Term
    root_pem: PEM
    issuing_pem: PEM
    root_not_after: UnixSeconds
    issuing_not_after: UnixSeconds
    permitted_names: tuple[Text, ...]
    permitted_networks: tuple[Text, ...]
    slots: tuple[KeySlotView, ...]
    root_key: Text = ""
    outside_root: Text = ""
    outside_until: UnixSeconds | None = None
    critical_constraints: bool = False
    crl_url: Text = ""
    root_constraints: tuple[Text, ...] = ()
    warnings: tuple[Text, ...] = ()
    problems: tuple[Problem, ...] = ()
    root_key_sharing: RootKeySharing = ""
    kit_id: Text = ""
    root_kind: RootKind | None = None
    earlier_roots: tuple[EarlierRoot, ...] = ()
    unlimited_cross_signers: tuple[Text, ...] = ()
    root_is_for_tls: bool = False


@endpoint("GET /v1/ca", "Get the CA's certificates and lock state on this host.", scope="read")
@endpoint(
    "GET /v1/ca/slots",
    "Get the CA's details, including its key slots (unlock methods).",
    scope="read",
)
class GetCAInfo(APIRequest[CAInfoView], frozen=True, tag="get-authority"):
    """Get public information about the CA."""


@endpoint(
    "POST /v1/ca/unlock",
    "Unlock the CA key with a passphrase.",
    scope="uid",
    schema="UnlockBody",
    body_types={"passphrase": _ShortPassphraseText},
    timeout_ms=UNLOCK_TIMEOUT_MS,
)
class UnlockAuthority(RedactedRepr, APIRequest[CAInfoView], frozen=True, tag="unlock-authority"):
    """Unlock the issuing key with a passphrase. The reply is sent after key derivation.

    The passphrase is never logged and never leaves the machine.
    """

    passphrase: Passphrase
    operator: Text = ""


@endpoint(
    "POST /v1/ca/renew",
    "Renew the intermediate CA certificate under the same root.",
    scope="uid",
    schema="RenewCABody",
    body_types={"passphrase": OptionalPassphraseText},
    timeout_ms=UNLOCK_TIMEOUT_MS,
)
class RenewIssuingCertificate(
    RedactedRepr, APIRequest[CAInfoView], frozen=True, tag="renew-authority"
):
    """Renew the issuing (intermediate) certificate, keeping its key.

    The recovery kit `kit` opens the root key if it is given, and `passphrase` otherwise.
    """

    passphrase: Passphrase = b""
    operator: Text = ""
    kit: KitText = ""


@endpoint(
    "POST /v1/ca/reissue",
    "Reissue the intermediate CA certificate with other constraints or CRL URL.",
    scope="uid",
    schema="ReissueBody",
    body_types={"passphrase": OptionalPassphraseText},
    timeout_ms=UNLOCK_TIMEOUT_MS,
)
class ReissueIssuingCertificate(
    RedactedRepr, APIRequest[CAInfoView], frozen=True, tag="reissue-authority"
):
    """Reissue the intermediate certificate with other constraints or another CRL URL.

    `domains` and `networks` are added to the intermediate and the policy. `critical` sets the
    criticality of the name constraints, and `crl_url` the policy's CRL URL; null keeps them.
    `narrow` drops the constraints that the policy does not need. The recovery kit `kit` opens the
    root key if it is given, and `passphrase` otherwise.
    """

    passphrase: Passphrase = b""
    operator: Text = ""
    domains: Patterns = ()
    networks: Patterns = ()
    critical: bool | None = None
    crl_url: Text | None = None
    narrow: bool = False
    kit: KitText = ""


@endpoint(
    "POST /v1/ca/install",
    "Install a CA certificate cross-signed by an external root.",
    scope="uid",
    schema="CrossBody",
)
class InstallCrossCertificate(APIRequest[CAInfoView], frozen=True, tag="install-cross"):
    """Install a certificate in which an external root cross-signed this mesh's root.

    `signed` is the response to the CSR. `known` holds any chain certificates that it lacks. Both
    are in DER.
    """

    signed: Annotated[tuple[DER, ...], Meta(min_length=1, max_length=16)]
    known: Annotated[tuple[DER, ...], Meta(max_length=16)] = ()
    operator: Text = ""


@endpoint("POST /v1/ca/lock", "Lock the CA key, removing it from memory.", scope="admin")
class LockAuthority(APIRequest[CAInfoView], frozen=True, tag="lock-authority"):
    """Lock the CA, removing the issuing key from memory until it is unlocked again."""

    operator: Text = ""
