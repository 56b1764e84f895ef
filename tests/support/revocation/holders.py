"""The kinds of certificate holder in the randomized revocation test, and how to revoke each.

A new kind needs one row in `KINDS`.
"""

import hashlib
import hmac
from base64 import urlsafe_b64decode
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec.structs import replace

from broker.common.certfiles.ssh import encode_public_key, parse_certificate
from broker.common.clock import wall_clock_s
from broker.common.errors import NotFoundError
from broker.wire.base import Ack
from broker.wire.certificates import acme, guests
from broker.wire.certificates.inventory import CertificateRevocation, RevokeCertificate
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer, RevokeInvite
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate
from broker.wire.hosts.roster import AuthenticatedPeer, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.people import ssh
from broker.wire.people.ssh_formats import hash_public_key
from tests.support.mesh.in_process_broker import (
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.ssh_helpers import prove_key, revoke_user, sign_user

Key = ec.EllipticCurvePrivateKey
ROUTER_KEY = ec.generate_private_key(ec.SECP256R1())
"""The SSH host key of a machine outside the mesh, whose public half any member can read."""
Origin = tuple[int, str]
"""The number of the event during which something happened, and the node that did it."""


@dataclass(eq=False)
class Holder:
    """A member, guest device, service or SSH identity that may obtain certificates.

    Attributes:
        names: Every name that it has ever been granted.
        credential: Whatever it presents to get a certificate.
        owner: The member that requests a service's certificates.
    """

    kind: str
    label: str
    names: list[str]
    key: Key
    credential: Any = None
    owner: Holder | None = None
    certificates: list[Certificate] = field(default_factory=list)


@dataclass(eq=False)
class Certificate:
    """An issued certificate. `may_be_lost` means a rollback or restore may have erased it."""

    serial: str
    names: tuple[str, ...]
    key: Key
    der: bytes
    may_be_lost: bool = False
    origin: Origin = (0, "")
    openssh: str = ""
    issued_at: int = field(default_factory=wall_clock_s)


@dataclass(frozen=True)
class Withdrawal:
    """The expected effect of revoking a holder, or one of its names, keys, serials or accounts.

    Attributes:
        covers: Whether a certificate of the holder must end up revoked.
        forbids: Whether the holder must be refused a certificate like this one from now on.
        key: The key to ask with when that is checked, if not a new one.
        covers_concurrent: Whether it also covers what another primary has issued meanwhile.
    """

    what: str
    covers: Callable[[Certificate], bool]
    forbids: Callable[[Certificate], bool] = lambda _certificate: False
    key: Key | None = None
    covers_concurrent: bool = False


Withdraw = Callable[[InProcessNode, Holder], Withdrawal]


@dataclass(frozen=True)
class HolderKind:
    """The broker requests that create, certify and revoke one kind of certificate holder.

    Each function may raise `MeshError`.

    Attributes:
        grant: An operator's decision to create the holder, with its first name.
        obtain: Gets a certificate for a key without any new grant.
        withdrawals: The ways to take something away from it.
        is_x509: Whether its certificates are on the CRL and its names are exclusive.
    """

    grant: Callable[[InProcessNode, Holder], Certificate | None]
    obtain: Callable[[InProcessNode, Holder, Key], Certificate]
    withdrawals: tuple[Withdraw, ...]
    has_owner: bool = False
    can_add_names: bool = True
    is_x509: bool = True


def _describe(der: bytes, key: Key) -> Certificate:
    leaf = x509.load_der_x509_certificate(der)
    sans = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    names = tuple(sans.get_values_for_type(x509.DNSName))
    return Certificate(f"{leaf.serial_number:x}", names, key, der)


def _always(_certificate: Certificate) -> bool:
    return True


def _get_newest_certificate(holder: Holder) -> Certificate:
    if not holder.certificates:
        raise NotFoundError(f"{holder.label} has no certificate")
    return holder.certificates[-1]


# Members


def _join(node: InProcessNode, holder: Holder) -> Certificate:
    digest = hashlib.sha256(holder.label.encode()).hexdigest()
    invite = CreateInvite(digest, holder.label, tuple(holder.names), 3600, "ann")
    node.ask(Service.CONSOLE, invite, InviteView)
    csr = make_csr(holder.label, key=holder.key)
    request = make_join_request(holder.label, csr, invite_secret=holder.label)
    issued = get_issued_certificate(node.ask(Service.GATEWAY, request, JoinAnswer))
    holder.credential = peer_from_certificate(issued, holder.label)
    return _describe(issued.leaf, holder.key)


def _renew_member(node: InProcessNode, holder: Holder, key: Key) -> Certificate:
    request = RenewCallerCertificate(peer=holder.credential, csr=make_csr(holder.label, key=key))
    return _describe(node.ask(Service.GATEWAY, request, RenewalAnswer).issued.leaf, key)


def _revoke_member(node: InProcessNode, holder: Holder) -> Withdrawal:
    node.ask(Service.CONSOLE, RevokeMember(holder.label, "stolen", "ann"), RevocationAnswer)
    return Withdrawal("member", _always, _always)


# Reusable invites, whose "certificates" are those of the hosts that they enroll


def _create_reusable_invite(node: InProcessNode, holder: Holder) -> None:
    digest = hashlib.sha256(holder.label.encode()).hexdigest()
    request = CreateInvite(digest, f"{holder.label}-*", (), 86_400, "ann", uses=100)
    node.ask(Service.CONSOLE, request, InviteView)
    holder.credential = digest


def _join_from_template(node: InProcessNode, holder: Holder, key: Key) -> Certificate:
    host = f"{holder.label}-{len(holder.certificates)}"
    request = make_join_request(host, make_csr(host, key=key), invite_secret=holder.label)
    return _describe(
        get_issued_certificate(node.ask(Service.GATEWAY, request, JoinAnswer)).leaf, key
    )


def _revoke_invite(node: InProcessNode, holder: Holder) -> Withdrawal:
    node.ask(Service.CONSOLE, RevokeInvite(holder.credential, "ann"), Ack)
    return Withdrawal("invite", lambda _certificate: False, _always)


# Guests of every kind


def add_name(node: InProcessNode, holder: Holder, name: str) -> None:
    """Allow one more DNS name in the certificates of a guest (a holder that is not a member)."""
    request = guests.ChangeGuestNames(holder.label, (name,), (), "ann")
    node.ask(Service.CONSOLE, request, guests.GuestView)
    holder.names.append(name)


def _get_granted_names(node: InProcessNode, holder: Holder) -> tuple[str, ...]:
    return node.ask(Service.CONSOLE, guests.GetGuest(holder.label), guests.GuestView).guest.names


def _remove_name(node: InProcessNode, holder: Holder) -> Withdrawal:
    name = next(iter(_get_granted_names(node, holder)), "none.home.arpa")
    request = guests.ChangeGuestNames(holder.label, (), (name,), "ann")
    node.ask(Service.CONSOLE, request, guests.GuestView)
    return Withdrawal(f"name {name}", lambda c: name in c.names, lambda c: name in c.names)


def _revoke_guest(node: InProcessNode, holder: Holder) -> Withdrawal:
    node.ask(Service.CONSOLE, guests.RevokeGuest(holder.label, "stolen", "ann"), Ack)
    return Withdrawal("guest", _always, _always)


def _revoke_serial(node: InProcessNode, holder: Holder) -> Withdrawal:
    newest = _get_newest_certificate(holder)
    request = RevokeCertificate(newest.serial, "mislaid", "ann")
    node.ask(Service.CONSOLE, request, CertificateRevocation)
    return Withdrawal(f"serial {newest.serial}", lambda c: c is newest)


def _revoke_key(node: InProcessNode, holder: Holder) -> Withdrawal:
    newest = _get_newest_certificate(holder)
    request = RevokeCertificate(newest.serial, "", "ann", compromised=True, certificate=newest.der)
    node.ask(Service.CONSOLE, request, CertificateRevocation)
    key = newest.key
    return Withdrawal(f"key of {newest.serial}", lambda c: c.key is key, _always, key)


# Guests whose certificates an operator installs


def _sign_csr(
    node: InProcessNode, holder: Holder, key: Key, names: tuple[str, ...] = ()
) -> Certificate:
    csr = make_csr(holder.label, key=key)
    request = guests.IssueGuestCertificate(holder.label, csr, names, None, 0, "csr", "ann")
    return _describe(
        node.ask(Service.CONSOLE, request, guests.GuestCertificateIssued).issued.leaf, key
    )


def _create_guest(node: InProcessNode, holder: Holder) -> Certificate:
    return _sign_csr(node, holder, holder.key, tuple(holder.names))


# Guests with an ACME account


def _invite_client(node: InProcessNode, holder: Holder) -> None:
    request = acme.CreateGuestEABCredentials(holder.label, tuple(holder.names), "ann")
    invitation = node.ask(Service.CONSOLE, request, acme.GuestEABCredentials)
    secret = urlsafe_b64decode(invitation.key + "==")
    mac = hmac.digest(secret, b"signed", "sha256")
    holder.credential = acme.ExternalAccountBinding(invitation.kid, "HS256", b"signed", mac)


def _register(node: InProcessNode, holder: Holder) -> acme.ACMERequestSigner:
    """Find or create the holder's ACME account, reusing its account key and its EAB key."""
    key = hashlib.sha256(holder.label.encode()).hexdigest()
    binding = None if node.broker.ledger.get_acme_account(key) else holder.credential
    request = acme.CreateOrFindACMEAccount("{}", key, "10.0.0.9", binding=binding)
    node.ask(Service.ACME, request, acme.ACMEAccount)
    return acme.ACMERequestSigner(key, key)


def _order(node: InProcessNode, holder: Holder, key: Key) -> Certificate:
    signer = _register(node, holder)
    names = _get_granted_names(node, holder) or tuple(holder.names)
    order = node.ask(Service.ACME, acme.PlaceACMEOrder(signer, names, ""), acme.ACMEOrderView).order
    if order is None:
        raise NotFoundError("the order needs an operator's approval")
    finalize = acme.FinalizeACMEOrder(signer, order.order_id, make_csr(names[0], names, key))
    node.ask(Service.ACME, finalize, acme.ACMEOrderView)
    fetch = acme.GetACMECertificate(signer, order.order_id)
    return _describe(node.ask(Service.ACME, fetch, acme.ACMECertificate).leaf, key)


def _deactivate_account(node: InProcessNode, holder: Holder) -> Withdrawal:
    node.ask(Service.ACME, acme.DeactivateACMEAccount(_register(node, holder)), acme.ACMEAccount)
    return Withdrawal("account", lambda _certificate: False, _always, covers_concurrent=True)


# Services of a member


def _grant_service(node: InProcessNode, holder: Holder) -> None:
    assert holder.owner is not None
    request = guests.AuthorizeServiceCertificate(
        holder.label, tuple(holder.names), None, holder.owner.label, "ann"
    )
    node.ask(Service.CONSOLE, request, guests.GuestView)


def _renew_service(node: InProcessNode, holder: Holder, key: Key) -> Certificate:
    assert holder.owner is not None
    peer: AuthenticatedPeer = holder.owner.credential
    request = guests.IssueServiceCertificate(
        label=holder.label, csr=make_csr(holder.label, key=key), peer=peer
    )
    return _describe(node.ask(Service.GATEWAY, request, RenewalAnswer).issued.leaf, key)


# SSH users and hosts


def _describe_ssh(line: str, key: Key) -> Certificate:
    certificate = parse_certificate(line)
    assert certificate is not None
    return Certificate(certificate.serial, (), key, b"", openssh=line)


def hash_key(key: Key) -> str:
    return hash_public_key(encode_public_key(key.public_key()))


def _sign_ssh_user(node: InProcessNode, holder: Holder, key: Key) -> Certificate:
    answer = sign_user(node, holder.label, encode_public_key(key.public_key()))
    return _describe_ssh(answer.certificate, key)


def _certify_ssh_host(
    node: InProcessNode, holder: Holder, key: Key, signer: Key | None = None
) -> Certificate:
    assert holder.owner is not None
    line = encode_public_key(key.public_key())
    proof = replace(prove_key(node, holder.owner.label, signer or key), public_key=line)
    request = ssh.CertifySSHHost(line, "", peer=holder.owner.credential, proofs=(proof,))
    return _describe_ssh(
        node.ask(Service.GATEWAY, request, ssh.SSHHostCertificate).certificate, key
    )


def _claim_router_key(node: InProcessNode, holder: Holder, key: Key) -> Certificate:
    return _certify_ssh_host(node, holder, ROUTER_KEY, signer=key)


def _revoke_owner(node: InProcessNode, holder: Holder) -> Withdrawal:
    assert holder.owner is not None
    return _revoke_member(node, holder.owner)


def _revoke_ssh_label(node: InProcessNode, holder: Holder) -> Withdrawal:
    """Revoke a person. That covers lost certificates too, unless the answer says otherwise."""
    rows = node.broker.ledger.list_ssh_user_certificates(holder.label)
    recorded = {(row.serial, row.key_hash) for row in rows}
    answer = revoke_user(node, holder.label, force=True)
    known = [c for c in holder.certificates if (c.serial, hash_key(c.key)) in recorded]
    earlier = [
        c
        for c in holder.certificates
        # A primary that has nothing to add cannot know what a rival has signed meanwhile.
        if c.issued_at < wall_clock_s() and not (answer.already and c.origin[1] != node.host)
    ]
    covered = [*known, *(earlier if answer.covers_label else ())]
    if known and answer.covers_keys:
        return Withdrawal("label", covered.__contains__, _always, known[-1].key)
    return Withdrawal("label", covered.__contains__)


def _make_ssh_kind(
    obtain: Callable[[InProcessNode, Holder, Key], Certificate],
    *withdrawals: Withdraw,
    has_owner: bool = False,
) -> HolderKind:
    return HolderKind(
        lambda node, holder: obtain(node, holder, holder.key),
        obtain,
        (_revoke_serial, _revoke_key, *withdrawals),
        has_owner=has_owner,
        can_add_names=False,
        is_x509=False,
    )


_OF_GUESTS = (_revoke_guest, _remove_name, _revoke_serial, _revoke_key)
KINDS: Mapping[str, HolderKind] = {
    "member": HolderKind(_join, _renew_member, (_revoke_member,), can_add_names=False),
    "invite": HolderKind(
        _create_reusable_invite, _join_from_template, (_revoke_invite,), can_add_names=False
    ),
    "guest": HolderKind(_create_guest, _sign_csr, _OF_GUESTS),
    "acme": HolderKind(_invite_client, _order, (*_OF_GUESTS, _deactivate_account)),
    "service": HolderKind(_grant_service, _renew_service, _OF_GUESTS, has_owner=True),
    "ssh-user": _make_ssh_kind(_sign_ssh_user, _revoke_ssh_label, _revoke_ssh_label),
    "ssh-host": _make_ssh_kind(_certify_ssh_host, _revoke_owner, has_owner=True),
    "ssh-impostor": _make_ssh_kind(_claim_router_key, _revoke_owner, has_owner=True),
}
