"""Identify each CA node by a per-machine key pair whose public key is in the member list.

An attacker with a stolen CA key can issue a certificate for any standby, so a certificate alone
does not identify one. A standby must also sign with its machine key to receive a CA key or to
submit journal rows. The primary records the first public key that a standby reports (trust on first
use). A new standby reports it when it fetches the CA key; one that ran an older version reports it
in its first heartbeat after the upgrade. Only a new nomination by the operator allows a different
key. Rows from a split-brain merge may come from an attacker, so they never set a machine key, and a
standby appointed by such rows is not trusted on first use. Neither is a standby appointed before
the current CA rollover started. A stolen CA node can submit rows until it is revoked, including
attacker-issued certificates for any member. The attacker can then impersonate that member, so the
member receives neither a CA key nor a certificate from the next CA until it has re-enrolled.
"""

import contextlib
import hashlib
from functools import partial

from broker.common import errors
from broker.common.runtime.secret_file import read_private_file
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.keys.vault import write_key_slot_secret
from broker.server.engine.core.batch import Batch
from broker.server.ledger.rows import MemberRow
from broker.server.rules.pki import machine_key
from broker.server.rules.pki.machine_key import sign_with_machine_key as create_proof
from broker.server.rules.pki.seal_format import CREDENTIAL_BYTES
from broker.wire.ids import Host
from broker.wire.journal.facts import MemberEndpointOrKeyChanged

ACTOR = "broker"
THEFT_DETECTION_WINDOW_S = 90 * 86_400
"""The theft of a key holder is assumed to be noticed within this time."""


def get_or_create_public_key(authority: AuthorityState) -> str:
    """Return this node's public machine key, generating the key on first use.

    Raises:
        LedgerDamagedError: The key file is damaged or accessible to other users.
        StorageError: The key file could not be written.
    """
    secret = _load_or_create_machine_key(authority)
    derive = partial(machine_key.derive_machine_public_key, secret)
    return authority.machine_public_key.get(hashlib.sha256(secret).digest(), derive)


def get_for_heartbeat(authority: AuthorityState) -> str:
    """Return the public machine key to report in heartbeats; "" if this is not a CA node."""
    if authority.keys.vault is None:
        return ""
    with contextlib.suppress(errors.MeshError):
        return get_or_create_public_key(authority)
    return ""  # storage error; the next heartbeat retries


def sign_with_machine_key(
    authority: AuthorityState, purpose: machine_key.Purpose, *parts: bytes
) -> bytes:
    """Sign a request with this node's machine key.

    Raises:
        LedgerDamagedError: The key file is damaged or accessible to other users.
        StorageError: The key file could not be written.
    """
    membership = authority.node.membership
    assert membership is not None, "only an enrolled node signs requests"
    return create_proof(_load_or_create_machine_key(authority), membership.mesh_id, purpose, *parts)


def verify_machine_key_signature(
    authority: AuthorityState,
    member: MemberRow,
    purpose: machine_key.Purpose,
    parts: tuple[bytes, ...],
    proof: bytes,
) -> None:
    """Verify that a request was signed with a key holder's machine key.

    Raises:
        ConflictError: The member has no registered machine key.
        BadCredentialError: The signature does not match the registered key.
    """
    if not member.holder_key:
        raise errors.ConflictError(
            f"{member.host} has no registered machine key",
            hint=_format_renominate_standby_hint(member),
        )
    mesh_id = authority.node.require_active_primary_role().mesh_id
    if not machine_key.is_valid_machine_key_signature(
        member.holder_key, proof, mesh_id, purpose, parts
    ):
        raise errors.BadCredentialError(
            f"the request was not signed with the machine key registered for {member.host}",
            hint=t"if its disk was replaced: {_format_renominate_standby_hint(member)}",
        )


def register_on_first_use(
    authority: AuthorityState, batch: Batch, member: MemberRow, public_key: str
) -> None:
    """Register a standby's machine key if it is eligible for trust on first use."""
    if member.role == "standby" and is_trusted_on_first_use(authority, member):
        register_machine_key(batch, member, public_key)


def is_trusted_on_first_use(authority: AuthorityState, member: MemberRow) -> bool:
    """Return whether a standby's first reported machine key is accepted without proof.

    Standbys upgraded from older versions need this. It applies only if no key is registered, the
    standby was not appointed by rows from a split-brain merge, and it was not appointed before the
    current CA rollover.
    """
    if member.holder_key:
        return False
    appointed, was_merged = authority.ledger.get_role_assignment_sequence(member.member_id)
    rollover = authority.node.rollover()
    return not (was_merged or (rollover is not None and appointed < rollover.sequence))


def register_machine_key(batch: Batch, member: MemberRow, public_key: str) -> None:
    """Record a member's machine key if it has none. Nodes running older versions send none."""
    if len(public_key) == machine_key.PUBLIC_KEY_HEX_DIGITS and not member.holder_key:
        batch.append(
            MemberEndpointOrKeyChanged(member.member_id, member.endpoint, public_key), member.host
        )


def register_primary_machine_key(authority: AuthorityState, batch: Batch) -> None:
    """Record the primary's machine key, which it will need once it becomes a standby.

    This overwrites an existing entry, because the key changes after a restore from a backup.
    """
    node = authority.node
    public_key = get_for_heartbeat(authority)
    if not node.is_active_primary or not public_key or node.membership is None:
        return
    row = node.ledger.member(node.membership.member_id)
    if row is not None and row.state == "active" and row.holder_key != public_key:
        batch.append(MemberEndpointOrKeyChanged(row.member_id, row.endpoint, public_key), ACTOR)


def reject_possibly_impersonated_member(
    authority: AuthorityState, member: MemberRow, now: UnixSeconds
) -> None:
    """Reject a member that an attacker may be able to impersonate.

    Raises:
        NotAMemberError: One of its certificates came from a key holder that has since been revoked.
    """
    suspect = authority.ledger.find_cert_merged_from_revoked_node(
        member.member_id, now - THEFT_DETECTION_WINDOW_S
    )
    if suspect is not None:
        raise errors.NotAMemberError(
            f"a certificate for {member.host} was issued by {suspect[0]}, which has since been "
            "revoked, so it may be in an attacker's hands",
            hint=Command(f"certmesh invite create {member.host} --rejoin", on="the CA"),
        )


def find_unverified_standbys(authority: AuthorityState, now: UnixSeconds) -> tuple[Host, ...]:
    """Return the standbys whose machine key is unregistered or may belong to an impostor."""
    others = (m for m in authority.ledger.list_ca_key_holders() if m.host != authority.node.host)
    return tuple(
        member.host
        for member in others
        if not member.holder_key or _may_standby_be_impostor(authority, member, now)
    )


def _may_standby_be_impostor(
    authority: AuthorityState, member: MemberRow, now: UnixSeconds
) -> bool:
    """Return whether an impostor may have been made a standby under this member's name.

    That is possible if, before the nomination, a since-revoked CA node submitted a certificate for
    the member in a split-brain merge.
    """
    suspect = authority.ledger.find_cert_merged_from_revoked_node(
        member.member_id, now - THEFT_DETECTION_WINDOW_S
    )
    return (
        suspect is not None
        and suspect[1] < authority.ledger.get_role_assignment_sequence(member.member_id)[0]
    )


def _format_renominate_standby_hint(member: MemberRow) -> Wording:
    return Sentence(
        t"{Command(f'certmesh standby remove {member.host}')}, then "
        t"{Command(f'certmesh standby nominate {member.host}')}"
    )


def _load_or_create_machine_key(authority: AuthorityState) -> bytes:
    """Return this node's private machine key, generating it on first use."""
    path = authority.paths.holder_key
    try:
        secret = read_private_file(path, CREDENTIAL_BYTES + 1)
    except FileNotFoundError:
        secret = b""
    if not secret:  # a power failure can leave an empty file
        secret = authority.core.random_bytes(CREDENTIAL_BYTES)
        write_key_slot_secret(path, secret)
    if len(secret) != CREDENTIAL_BYTES:
        raise errors.LedgerDamagedError(
            f"{path} is damaged: expected {CREDENTIAL_BYTES} bytes",
            hint="delete the file, remove this host as a standby, and nominate it again",
        )
    return secret
