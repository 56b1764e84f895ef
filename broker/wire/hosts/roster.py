"""Messages about members: the roster, revocation, heartbeats and the signed trust bundle."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire import ids
from broker.wire.api import APIRequest, endpoint
from broker.wire.authority.policy import Fraction
from broker.wire.base import Ack, Body, Reply, Request, with_schema_name
from broker.wire.certificates.deployments import DeploymentExchange, ServiceRenewals
from broker.wire.cluster import signed_statements
from broker.wire.cluster.backup_copies import CopyOffer, CopyReport
from broker.wire.hosts.replacement import ReplacementStep
from broker.wire.monitoring.reporters import AlertTargetLoan, ReporterStatus
from broker.wire.node import UNREACHABLE_KEY_HOLDERS_MAX, MemberListEntry, NodeEndpoint
from broker.wire.people.ssh_trust import SSHAnchors, SSHHostReport
from broker.wire.processes.timer import INTERVAL_S_MAX
from broker.wire.releases import Release
from broker.wire.revocation.site_lists import SealedLists, SiteChecks


class AuthenticatedPeer(Body, frozen=True):
    """The verified client certificate of a caller on the mesh port, as seen by the gateway.

    TLS has verified the chain and possession of the key. `member_id` identifies the member that the
    certificate was issued to, and the broker checks on every request that it is still a member.
    `host` is only its name at issuance, and may now belong to another member.
    """

    serial: ids.Hex
    host: ids.Host
    fingerprint: ids.Hex
    not_after: ids.UnixSeconds
    address: ids.Text = ""
    member_id: ids.Text = ""


class ListMembers(Request, frozen=True, tag="list-members"):
    """List members, starting after the cursor `after`.

    Ordering by `expiry` returns only active members, earliest expiry first. `expiring_s` selects
    members that expire within that time (negative: any), and `state` filters by state or delivery
    status. With a filter, a page may be short or empty without being the last.
    """

    after: ids.Text = ""
    limit: ids.Count = 500
    order: Literal["host", "expiry"] = "host"
    expiring_s: Annotated[int, Meta(ge=-1, le=10**15)] = -1
    state: ids.Text = ""


class MembersView(Reply, frozen=True, tag="members-view"):
    """A page of the roster; `next_after` is empty on the last one."""

    members: tuple[MemberListEntry, ...]
    total: ids.Count
    next_after: ids.Text = ""


@endpoint(
    "GET /v1/members/{host}",
    "Get a host and its certificates.",
    scope="read",
    fixed={"member_id": ""},
)
class GetMember(APIRequest["MemberView"], frozen=True, tag="get-member"):
    """Get one member by host name, or the one with `member_id`, whatever its name is now."""

    host: ids.Host
    member_id: ids.Hex = ""


@with_schema_name("CertificateLine")
class MemberCertificateEntry(Body, frozen=True):
    """A certificate issued to a member. `state` is active, superseded or revoked."""

    serial: ids.Hex
    not_before: ids.UnixSeconds
    not_after: ids.UnixSeconds
    state: ids.Text
    fingerprint: ids.Hex


class KnownAlertSecrets(Body, frozen=True):
    """The kinds of alert targets whose URL and secret a host has held, or possibly held."""

    known: tuple[ids.Text, ...] = ()
    possible: tuple[ids.Text, ...] = ()


DOMAINS_MAX = 8
TAKEN_NAMES_MAX = 50
Domains = Annotated[tuple[ids.Text, ...], Meta(max_length=DOMAINS_MAX)]


class GrantedDomain(Body, frozen=True):
    """A domain in which a host takes service names without an approval.

    `names` are those that it took and still has. It can take `left` more.
    """

    domain: ids.Host
    names: tuple[ids.Host, ...] = ()
    left: ids.Count = TAKEN_NAMES_MAX


class Namesake(Body, frozen=True):
    """Another member that has, or had, the same host name. It is active without `revoked_at`."""

    member_id: ids.Hex
    revoked_at: ids.UnixSeconds | None = None


class MemberView(Reply, frozen=True, tag="member-view"):
    """One member with its certificates, newest first, and the reusable invite that enrolled it.

    `replacement` has the commands that give its services to a machine that rejoins in its place.
    `predecessor` keeps that list for 30 days after the rejoin.
    `ca_key` is as in `RevocationAnswer`.
    """

    member: MemberListEntry
    certificates: tuple[MemberCertificateEntry, ...]
    invite_id: ids.Hex = ""
    invite_pattern: ids.Text = ""
    replacement: tuple[ReplacementStep, ...] = ()
    ca_key: ids.CAKeyCustody = "none"
    predecessor: tuple[ReplacementStep, ...] = ()
    alert_secrets: KnownAlertSecrets = KnownAlertSecrets()
    below: tuple[GrantedDomain, ...] = ()
    namesakes: tuple[Namesake, ...] = ()


@endpoint(
    "POST /v1/members/{host}/revoke",
    "Revoke a host permanently. Supports dry_run.",
    scope="admin",
    schema="RevokeBody",
)
class RevokeMember(APIRequest["RevocationAnswer"], frozen=True, tag="revoke-member"):
    """Permanently revoke a member's identity and all its certificates.

    `stolen` reports a theft, even of a revoked host, as do the reasons `stolen` and `key
    compromise`. With `replaced`, the request is about the revoked key holder that had this name
    before a restore or a re-enrollment, and the present host stays. With `member_id`, only that
    holder of the name is revoked, and never one that has replaced it.
    """

    host: ids.Host
    reason: ids.Text = ""
    operator: ids.Text = ""
    dry_run: bool = False
    stolen: bool = False
    replaced: bool = False
    member_id: ids.Hex = ""


class RevocationAnswer(Reply, frozen=True, tag="revocation-answer"):
    """A revocation and its propagation. `enforced_by` counts the nodes known to enforce it.

    `standbys_durable` of `standbys` have it on disk. `lacking` lists online nodes that do not have
    it yet, and `away` lists offline nodes, up to 200 each. `restored_at` is set if the CA was
    restored or rolled back so recently that `serials` may be incomplete. `ssh_keys` are the
    fingerprints of the SSH host keys that are revoked with the member. `unproven_ssh_keys` are not
    revoked, because the member never proved that they are its own. `open_invite_id` is the reusable
    invite that enrolled the member, if it is neither revoked nor expired. `ca_key` is `held` if the
    member had the key of a CA that is still trusted; revoke it with `stolen` to report a theft. It
    is then `stolen` for as long as the problem `ca.key_exposed` lasts. `cloned` is as in
    `EnforcementView`.
    """

    host: ids.Host
    member_id: ids.Hex
    serials: tuple[ids.Hex, ...]
    sequence: ids.Sequence
    enforced_by: ids.Count
    members: ids.Count
    standbys: ids.Count = 0
    standbys_durable: ids.Count = 0
    lacking: tuple[ids.Host, ...] = ()
    away: tuple[ids.Host, ...] = ()
    restored_at: ids.UnixSeconds | None = None
    ssh_keys: tuple[ids.Text, ...] = ()
    unproven_ssh_keys: tuple[ids.Text, ...] = ()
    open_invite_id: ids.Hex = ""
    ca_key: ids.CAKeyCustody = "none"
    alert_secrets: KnownAlertSecrets = KnownAlertSecrets()
    cloned: tuple[ids.Host, ...] = ()


@endpoint(
    "GET /v1/members/{host}/reach",
    "List the hosts that do and do not yet enforce a host's revocation.",
    scope="read",
    fixed={"member_id": ""},
)
class GetRevocationPropagation(APIRequest[RevocationAnswer], frozen=True, tag="get-reach"):
    """Check which nodes enforce an earlier revocation. The reply is a `RevocationAnswer`."""

    host: ids.Host
    member_id: ids.Hex = ""


@endpoint(
    "POST /v1/members/{host}/reinstate",
    "Release the name of a revoked host for reuse.",
    scope="admin",
)
class ReinstateMember(APIRequest[Ack], frozen=True, tag="reinstate-member"):
    """Unblock a revoked host's name, so that it can join again with a new identity."""

    host: ids.Host
    operator: ids.Text = ""


@endpoint(
    "POST /v1/members/{host}/rename",
    "Rename a host. Supports dry_run.",
    scope="admin",
    schema="RenameBody",
)
class RenameMember(APIRequest[MemberView], frozen=True, tag="rename-member"):
    """Rename a member. It gets a certificate for the new name through normal renewal."""

    host: ids.Host
    new_host: ids.Host
    operator: ids.Text = ""
    dry_run: bool = False


@endpoint(
    "POST /v1/members/{host}/names",
    "Add or remove SANs in a host's certificate.",
    scope="admin",
    schema="NamesBody",
)
class ChangeMemberSANs(APIRequest[MemberView], frozen=True, tag="change-names"):
    """Add or remove a member's SANs without changing its host name."""

    host: ids.Host
    add: tuple[ids.Text, ...] = ()
    remove: tuple[ids.Text, ...] = ()
    operator: ids.Text = ""
    dry_run: bool = False


class MemberDomains(Reply, frozen=True, tag="member-domains"):
    """A host's domains after a change, and those that the change `granted` and has `withdrawn`."""

    host: ids.Host
    below: tuple[GrantedDomain, ...]
    granted: tuple[ids.Host, ...] = ()
    withdrawn: tuple[GrantedDomain, ...] = ()


@endpoint(
    "POST /v1/members/{host}/domains",
    "Grant or withdraw domains in which a host takes service names. Supports dry_run.",
    scope="admin",
)
class ChangeMemberDomains(APIRequest[MemberDomains], frozen=True, tag="change-domains"):
    """Let a member take unused service names below domains without an approval, or end that."""

    host: ids.Host
    below: Domains = ()
    remove_below: Domains = ()
    operator: ids.Text = ""
    dry_run: bool = False


@endpoint("POST /v1/members/{host}/renew", "Make a host's certificate due now.", scope="admin")
class RequestMemberRenewal(APIRequest[MemberView], frozen=True, tag="request-member-renewal"):
    """Make a member's certificate due now. The member is renewed as soon as it can be reached."""

    host: ids.Host
    operator: ids.Text = ""


class LeaveMesh(Request, frozen=True, tag="leave-mesh"):
    """A member leaves the mesh and gives up its certificate (POST /v1/leave)."""

    peer: AuthenticatedPeer


class KeyHolder(Body, frozen=True):
    """A node that holds the CA key (the primary or a standby), and its endpoint."""

    member_id: ids.Hex
    role: ids.Role
    endpoint: NodeEndpoint


FORMER_ROOTS_MAX = 8
SSH_PINS_MAX = 64


@with_schema_name("BundleBody")
class TrustBundleContents(Body, frozen=True):
    """The trust bundle: the roster data that every node needs, signed with the issuing key.

    `bundle_sequence` is the sequence of the latest journal row that changed it. `revoked_serials`
    holds only unexpired serials. During a rollover, `roots` are the roots to trust besides the
    pinned one, and `issuers` are their issuing certificates. `outgrown_serials` are certificates of
    active members that carry a former name. `serial_expiries` has the expiry of each of the revoked
    and then the outgrown serials, and is null from earlier releases. `other_revocations` names
    everything else that was revoked, as `KIND:ID`. `ssh` is null until SSH is first used.
    `former_root_crls` are the CRLs of earlier roots, which their cross-certificates refer to.
    `incomplete` names the lists that were cut at their limit, and is null from earlier releases.
    `ssh_pins` names the CAs that have had SSH keys, including those that hosts should no longer
    trust. `site_lists` is null while no site admits anyone.
    """

    mesh_id: ids.Hex
    pin: ids.Hex
    head: signed_statements.JournalHeadPosition
    bundle_sequence: ids.Sequence
    key_holders: tuple[KeyHolder, ...]
    revoked_serials: tuple[ids.Hex, ...]
    revoked_members: tuple[ids.Hex, ...]
    roots: Annotated[tuple[ids.DER, ...], Meta(max_length=2)] = ()
    issuers: Annotated[tuple[ids.DER, ...], Meta(max_length=2)] = ()
    outgrown_serials: tuple[ids.Hex, ...] = ()
    serial_expiries: tuple[ids.Count, ...] | None = None
    other_revocations: tuple[ids.Text, ...] = ()
    ssh: SSHAnchors | None = None
    former_root_crls: Annotated[tuple[ids.DER, ...], Meta(max_length=FORMER_ROOTS_MAX)] = ()
    incomplete: tuple[ids.Text, ...] | None = None
    ssh_pins: Annotated[tuple[ids.Hex, ...], Meta(max_length=SSH_PINS_MAX)] = ()
    site_lists: SealedLists | None = None


def get_bundle_version(body: TrustBundleContents) -> tuple[int, int]:
    return body.head.term, body.bundle_sequence


BUNDLE_LABEL = b"certmesh bundle 1\x00"
"""Prefixed to the body before signing, so that no other signed data can pass as a bundle."""


@with_schema_name("SignedBundle")
class SignedTrustBundle(Body, frozen=True):
    """A msgpack-encoded `TrustBundleContents`, its ECDSA signature, and the issuing certificate.

    The issuing certificate must chain to the pinned root. A key inside the bundle is never trusted
    on its own.
    """

    body: bytes
    issuing: ids.DER
    signature: bytes


class GetTrustBundle(Request, frozen=True, tag="get-bundle"):
    """Get the latest signed bundle. The reply is empty if the caller already has it.

    Bundles are ordered by (term, sequence); `after_term` and `after` identify the caller's. `peer`
    is set, and checked, for callers on the mesh port. `handover` requests the last bundle signed by
    the retiring CA, for a node that was offline during the rollover.
    """

    after: ids.Sequence = 0
    peer: AuthenticatedPeer | None = None
    after_term: ids.Term = 0
    handover: bool = False


@with_schema_name("BundleAnswer")
class TrustBundleReply(Reply, frozen=True, tag="bundle-answer"):
    """A signed trust bundle as msgpack, or empty if the caller already has the latest one."""

    bundle: bytes
    bundle_sequence: ids.Sequence
    term: ids.Term


class InstallTrustBundle(Request, frozen=True, tag="install-bundle"):
    """Install a fetched trust bundle if it matches the pinned root and is the newest so far."""

    bundle: bytes
    source: ids.Text


class TrustBundleInstalled(Reply, frozen=True, tag="bundle-installed"):
    """The version of the latest stored trust bundle.

    `changed` is false if it was already stored.
    """

    bundle_sequence: ids.Sequence
    term: ids.Term
    changed: bool


class HeartbeatBody(Body, frozen=True):
    """What a member reports about itself in each heartbeat.

    Attributes:
        term: The highest term that the member has seen.
        trusts: The pins of all roots that it trusts.
        witness: The latest signed journal head that it has seen.
        bundle_term: The term of its trust bundle.
        next_key: The pin of the next CA if it has that key, otherwise empty. None from releases
            that cannot fetch one.
        holder_key: A key holder's public machine key.
        crl_until: The expiry of the CRL that its services use.
        issuing: A certificate for the CA key that expires later than the one in the latest bundle.
        life: A random ID for this run of its broker. Two alternating IDs reveal a clone.
        audience: A checksum of its notification targets, or empty if it has none.
        missed: The key holders that have not responded to it for a grace period.
        timer_s: The interval between the runs of a timer member, or 0 for a full node.
        fact_level: The newest fact level that it can read, or 0 from releases that do not say.
        deployments: The state of its service certificates, or None from older releases.
        check_crl: The number of the CRL that its revocation check uses, or None if it runs none.
        sessions: The people with a dashboard session on it.
        copies: Its copies of the backup, or None if it cannot keep any.
        reporter: The alert targets that it holds, or None from releases that cannot report.
        release: The release that it runs, or "" from 0.6.0 and earlier.
        site_checks: The lists that its check applies, or None if no proxy asks it for one.
    """

    pin: ids.Hex
    served_serial: ids.Hex
    served: ids.ServedState
    clock: ids.UnixSeconds
    bundle_sequence: ids.Sequence
    term: ids.Term
    served_not_after: ids.UnixSeconds | None = None
    endpoint: NodeEndpoint | None = None
    gossip: signed_statements.SignedStatementGossip = signed_statements.SignedStatementGossip()
    trusts: Annotated[tuple[ids.Hex, ...], Meta(max_length=4)] = ()
    witness: signed_statements.JournalHeadPosition | None = None
    bundle_term: ids.Term = 0
    next_key: ids.Hex | None = None
    holder_key: ids.Hex = ""
    crl_until: ids.UnixSeconds | None = None
    issuing: ids.DER = b""
    life: ids.Hex = ""
    audience: ids.Hex = ""
    missed: Annotated[tuple[ids.Host, ...], Meta(max_length=UNREACHABLE_KEY_HOLDERS_MAX)] = ()
    fact_level: ids.Count = 0
    timer_s: Annotated[int, Meta(ge=0, le=INTERVAL_S_MAX)] = 0
    ssh: SSHHostReport | None = None
    deployments: DeploymentExchange | None = None
    check_crl: ids.Count | None = None
    sessions: ids.SessionNames = ()
    copies: CopyReport | None = None
    reporter: ReporterStatus | None = None
    release: Release = ""
    site_checks: SiteChecks | None = None


class RecordHeartbeat(HeartbeatBody, Request, frozen=True, kw_only=True, tag="record-heartbeat"):
    """Record a member's heartbeat and the certificate that it serves. No journal row is written."""

    peer: AuthenticatedPeer


class HeartbeatAnswer(Reply, frozen=True, tag="heartbeat-answer"):
    """The reply to a member's heartbeat. `valid` is false if the caller pins another CA.

    `nominated` means that the primary offers the caller the CA key. `named` is set while the caller
    uses a different name than the roster. `renew_at` is the policy value, which members without a
    roster use to schedule renewal. `twin` is the address of another machine that used the caller's
    identity first; the caller's report is then not recorded. `tells` says whether the primary
    notifies the same targets about the caller's alerts, and is null from other nodes. `fact_level`
    and `release` are the responder's. `renew_serial` asks a timer member to renew that certificate,
    in place of a push renewal. `wants_bundle` asks the caller to report its bundle, which may list
    revocations that the primary has lost. If the active primary sends no `target_offer`, the caller
    deletes the alert targets that it was lent. `renew_services` are repeated until the caller has
    answered them.
    """

    valid: bool
    primary: NodeEndpoint | None
    term: ids.Term
    bundle_sequence: ids.Sequence
    clock: ids.UnixSeconds
    next_beat_ms: ids.Count
    gossip: signed_statements.SignedStatementGossip = signed_statements.SignedStatementGossip()
    nominated: bool = False
    named: signed_statements.SignedMemberName | None = None
    renew_at: Fraction | None = None
    twin: ids.Text = ""
    tells: bool | None = None
    fact_level: ids.Count = 0
    renew_serial: ids.Hex = ""
    wants_bundle: bool = False
    deployments: DeploymentExchange | None = None
    copy_offer: CopyOffer | None = None
    target_offer: AlertTargetLoan | None = None
    renew_services: ServiceRenewals = ()
    release: Release = ""


class GetHeartbeatPlan(Request, frozen=True, tag="prepare-heartbeat"):
    """Get the contents and the targets of this node's next heartbeat."""


class HeartbeatPlan(HeartbeatBody, Reply, frozen=True, kw_only=True, tag="heartbeat-plan"):
    """The contents and targets of the next heartbeat. With no targets, none is sent.

    The worker sets `clock` and `timer_s`. Only the targets in `deployments_for` need the reports in
    `deployments`. `elsewhere` lists targets that do not answer, at other addresses where they might
    be.
    """

    targets: tuple[NodeEndpoint, ...]
    clock: ids.UnixSeconds = ids.UnixSeconds(0)
    deployments_for: tuple[ids.Host, ...] = ()
    elsewhere: tuple[NodeEndpoint, ...] = ()


class ReportHeartbeatReply(Request, frozen=True, tag="note-heartbeat"):
    """Report a heartbeat reply received from `host` over mutual TLS.

    `elsewhere` is true if it came from an endpoint in `HeartbeatPlan.elsewhere`. `address` is the
    one that answered.
    """

    host: ids.Host
    answer: HeartbeatAnswer
    elsewhere: bool = False
    address: ids.Text = ""


class ReportMembershipRejected(Request, frozen=True, tag="note-put-out"):
    """Report that a key holder, over mutual TLS, rejected this node as revoked or not a member."""

    host: ids.Host
    detail: ids.Text
    reason: ids.Text = ""
    is_revoked: bool = False


class WhoAmI(Request, frozen=True, tag="who-am-i"):
    """Get the calling peer's identity as the CA sees it."""

    peer: AuthenticatedPeer


class WhoAmIAnswer(Reply, frozen=True, tag="who-am-i-answer"):
    """Name, role and state of the caller."""

    host: ids.Host
    member_id: ids.Hex
    role: ids.Role
    serial: ids.Hex
    state: ids.Text
