"""Track revocations that a node has seen but its current trust bundle omits. No I/O.

A revocation is identified by a key: a certificate's serial, or `KIND:ID` for anything else, such as
`guest:1f3a...`. A `Revocations` mapping gives each key the expiry of its certificate, or
`NO_EXPIRY` if it has none or an earlier release did not state it.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import chain, islice, repeat

import msgspec
from msgspec.structs import replace

from broker.wire.authority.policy import GRACE_S_MAX
from broker.wire.base import Body
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.revocation.reports import RevocationProof

Revocations = Mapping[str, int]

NO_EXPIRY = 0
EXPIRED = 1
BUNDLE_REVOKED_MAX = 4_000
"""Maximum number of serials, and of members, in a bundle; the newest are kept.

Nodes authorize peers by the bundle's list of key holders, so a member that was revoked earlier is
still rejected. The CRL stays complete.
"""
BUNDLE_OTHERS_MAX = 1_000
"""Maximum number of revocations of each other kind in a bundle.

See `authority.revocation.limits`.
"""
REMEMBERED_MAX = 20_000
PROOFS_MAX = 8
EXPIRY_MARGIN_S = 300
"""A certificate this close to its expiry may already have expired by the primary's clock."""
MEMBER_KIND = "member"
HOST_CERTIFICATE_KIND = "host-cert"
"""A host certificate that was revoked without its host, until no grace period could cover it."""
GRANT_KIND = "grant"
"""A withdrawn standing grant. It has a list of its own, so that it displaces no API token."""
SERIALS_LIST = "serial"
OUTGROWN_LIST = "outgrown"
"""The names of a bundle's two lists of serials. Every other list is named after its kind."""


class StoredRevocationProof(Body, frozen=True):
    """A signed trust bundle or CRL, kept as evidence of the revocations in `keys`.

    `pin` is the root fingerprint of the CA that signed it.
    """

    proof: RevocationProof
    keys: tuple[str, ...]
    pin: str


class RememberedRevocations(Body, frozen=True):
    """The revocations that a node has seen but its trust bundle or the primary's journal omits.

    Attributes:
        serials: What earlier releases stored instead of `omitted`.
        omitted: Revocations that still apply. A primary adds them to its bundles and CRLs.
        proofs: The evidence for `omitted` that is yet to be reported, oldest first.
        departed: The expiry of serials that left the bundle because they expired or it is full.
        is_recovering: On a primary, some of `omitted` still have to be journaled.
    """

    serials: tuple[str, ...] = ()
    omitted: dict[str, int] = msgspec.field(default_factory=dict)
    proofs: tuple[StoredRevocationProof, ...] = ()
    departed: dict[str, int] = msgspec.field(default_factory=dict)
    is_recovering: bool = False


class RevocationEvidence(msgspec.Struct):
    """Revocations collected from verified trust bundles and CRLs.

    `bare` are the serials whose source does not say whether their holder was revoked too: a CRL, or
    a bundle of an earlier release. `incomplete` names the lists that a bundle had cut. `tried`
    are the keys that earlier steps of the recovery have handled. `key_holders` has the member IDs
    that each bundle lists, by its journal head.
    """

    revocations: dict[str, int] = msgspec.field(default_factory=dict)
    bare: set[str] = msgspec.field(default_factory=set)
    incomplete: set[str] = msgspec.field(default_factory=set)
    tried: frozenset[str] = frozenset()
    key_holders: dict[JournalHeadPosition, set[str]] = msgspec.field(default_factory=dict)

    def add(self, revocations: Revocations, *, is_bare: bool = False) -> None:
        for key, expiry in revocations.items():
            if is_bare and key not in self.revocations:
                self.bare.add(key)
            self.revocations[key] = max(expiry, self.revocations.get(key, NO_EXPIRY))

    def add_bundle(self, body: TrustBundleContents) -> None:
        if body.serial_expiries is None:
            self.add(dict.fromkeys(body.revoked_serials, NO_EXPIRY), is_bare=True)
        self.add(list_revocations_in_bundle(body))
        self.incomplete.update(find_incomplete_lists(body))
        self.key_holders[body.head] = {holder.member_id for holder in body.key_holders}


def make_key(kind: str, identifier: str) -> str:
    return f"{kind}:{identifier}"


def make_reclaim_id(member_id: str) -> str:
    """Return the member ID under which a replaced key holder would take the CA's role back."""
    return hashlib.sha256(f"reclaim {member_id}".encode()).hexdigest()[:32]


def make_host_certificate_id(serial: str, not_after: int) -> str:
    return f"{serial}@{not_after + GRACE_S_MAX}"


def is_serial_revocation_key(key: str) -> bool:
    return ":" not in key


def get_list_name(key: str) -> str:
    return SERIALS_LIST if is_serial_revocation_key(key) else key.partition(":")[0]


def get_list_limit(name: str) -> int:
    is_long = name in {SERIALS_LIST, OUTGROWN_LIST, MEMBER_KIND}
    return BUNDLE_REVOKED_MAX if is_long else BUNDLE_OTHERS_MAX


def is_enforced_list(name: str) -> bool:
    """Return whether hosts enforce this list and have no other source for it."""
    return name.startswith("ssh-")


def parse_revocation_key_expiry(key: str) -> int:
    """Return the expiry that a key of the form `KIND:ID@EXPIRY` states, or else `NO_EXPIRY`."""
    expiry = key.partition("@")[2]
    return int(expiry) if expiry.isdecimal() else NO_EXPIRY


def has_revocation_expired(expiry: int, now: int) -> bool:
    return NO_EXPIRY < expiry <= now + EXPIRY_MARGIN_S


def select_expired_revocations(revocations: Revocations, now: int) -> dict[str, int]:
    """Return the revocations of certificates that are known to have expired.

    Entries marked `EXPIRED` are left out, because that value is only a guess.
    """
    return {key: at for key, at in revocations.items() if EXPIRED < at < now}


def list_revocations_in_bundle(body: TrustBundleContents) -> dict[str, int]:
    """Return everything that a trust bundle revokes."""
    serials = (*body.revoked_serials, *body.outgrown_serials)
    expiries = chain(body.serial_expiries or (), repeat(NO_EXPIRY))
    members = (make_key(MEMBER_KIND, member_id) for member_id in body.revoked_members)
    return {
        **dict(zip(serials, expiries, strict=False)),
        **{key: parse_revocation_key_expiry(key) for key in (*members, *body.other_revocations)},
    }


def is_member_revoked(
    member_id: str, body: TrustBundleContents | None, memory: RememberedRevocations
) -> bool:
    key = make_key(MEMBER_KIND, member_id)
    return key in memory.omitted or (
        body is not None and (member_id in body.revoked_members or key in body.other_revocations)
    )


def find_incomplete_lists(body: TrustBundleContents) -> tuple[str, ...]:
    """Return the lists that a bundle has cut; for an earlier release, those that are full."""
    if body.incomplete is not None:
        return body.incomplete
    lengths = {
        **Counter(map(get_list_name, body.other_revocations)),
        SERIALS_LIST: len(body.revoked_serials),
        OUTGROWN_LIST: len(body.outgrown_serials),
    }
    lengths[MEMBER_KIND] = len(body.revoked_members)
    return tuple(name for name, length in lengths.items() if length >= get_list_limit(name))


def remember_missing_from_bundle(
    memory: RememberedRevocations,
    installed: TrustBundleContents,
    installed_bytes: bytes,
    offered: TrustBundleContents,
    trusted_pins: Iterable[str],
    now: int,
) -> RememberedRevocations:
    """Update the remembered revocations when trust bundle `offered` replaces `installed`.

    A revocation that the new bundle drops is remembered, with the old bundle as proof, unless it
    has expired. Within a term, a full list or a bundle of an earlier release drops revocations
    routinely, so nothing is reported. That never applies to a list that hosts enforce.
    """
    listed = list_revocations_in_bundle(offered)
    dropped = {k: at for k, at in list_revocations_in_bundle(installed).items() if k not in listed}
    lost = _select_lost(dropped, installed, offered, now)
    departed = {
        k: at or EXPIRED
        for k, at in dropped.items()
        if is_serial_revocation_key(k) and k not in lost
    }
    memory = _settle_omitted(memory, listed, departed, now)
    memory = remember_with_proof(
        memory, lost, RevocationProof(bundle=installed_bytes), installed.pin
    )
    pins = set(trusted_pins)
    for kept in memory.proofs:
        if kept.pin not in pins:  # the CA was retired, so its signature proves nothing any more
            memory = forget_revocation_proof(memory, kept.proof, offered, expire=True)
    return memory


def _select_lost(
    dropped: dict[str, int], installed: TrustBundleContents, offered: TrustBundleContents, now: int
) -> dict[str, int]:
    """Return the dropped revocations that `offered` should still have listed."""
    cut = {
        SERIALS_LIST if name == OUTGROWN_LIST else name for name in find_incomplete_lists(offered)
    }
    is_earlier_release = installed.serial_expiries is None or offered.serial_expiries is None

    def is_routine(name: str) -> bool:
        is_same_term = offered.head.term == installed.head.term
        return is_same_term and (is_earlier_release or name in cut) and not is_enforced_list(name)

    return {
        k: at
        for k, at in dropped.items()
        if not (is_routine(get_list_name(k)) or has_revocation_expired(at, now))
    }


def _settle_omitted(
    memory: RememberedRevocations, listed: dict[str, int], departed: dict[str, int], now: int
) -> RememberedRevocations:
    """Drop the omitted revocations that are `listed` again, and file expired ones as departed."""
    omitted = {
        k: at
        for k, at in memory.omitted.items()
        if k not in listed and not has_revocation_expired(at, now)
    }
    expired = {k: at for k, at in memory.omitted.items() if has_revocation_expired(at, now)}
    return replace(
        memory,
        omitted=omitted,
        departed=keep_newest_revocations(memory.departed | departed | expired),
    )


def remember_with_proof(
    memory: RememberedRevocations, revocations: Revocations, proof: RevocationProof, pin: str
) -> RememberedRevocations:
    """Remember `revocations` with the trust bundle or CRL that proves them; drop unused proofs."""
    omitted = keep_newest_revocations({**memory.omitted, **revocations})
    proofs = [kept for kept in memory.proofs if any(key in omitted for key in kept.keys)]
    if revocations:
        proofs.append(StoredRevocationProof(proof, tuple(revocations), pin))
    return replace(memory, omitted=omitted, proofs=tuple(proofs[-PROOFS_MAX:]))


def forget_revocation_proof(
    memory: RememberedRevocations,
    proof: RevocationProof,
    bundle: TrustBundleContents,
    *,
    expire: bool = False,
) -> RememberedRevocations:
    """Forget a kept trust bundle or CRL, and the revocations that it proves.

    The serials move to `departed`, because CRLs must still list a serial with a known expiry.
    What hosts enforce is kept if the installed `bundle` has no room for it.
    """
    full = set(filter(is_enforced_list, find_incomplete_lists(bundle)))
    proven = (key for kept in memory.proofs if kept.proof == proof for key in kept.keys)
    keys = {key for key in proven if get_list_name(key) not in full}
    departed = {
        key: EXPIRED if expire else at or EXPIRED
        for key, at in memory.omitted.items()
        if key in keys and is_serial_revocation_key(key)
    }
    return RememberedRevocations(
        omitted={key: at for key, at in memory.omitted.items() if key not in keys},
        proofs=tuple(kept for kept in memory.proofs if kept.proof != proof),
        departed=keep_newest_revocations(memory.departed | departed),
    )


def find_serials_next_crl_must_list(
    memory: RememberedRevocations,
    bundle: TrustBundleContents | None,
    serials: Iterable[str],
    now: int,
) -> dict[str, int]:
    """Return those of the stored CRL's `serials` that the next CRL must list too.

    A CRL does not say when a certificate expires, so that is known only from bundles. A serial that
    is missing from a complete bundle was revoked after that bundle was signed. A primary of an
    earlier release states no expiry and accepts no report, so its CRLs are taken as they are.
    """
    if bundle is None:
        return {}
    known = memory.departed | memory.omitted | list_revocations_in_bundle(bundle)
    is_cut = bool({SERIALS_LIST, OUTGROWN_LIST} & set(find_incomplete_lists(bundle)))
    is_complete = bundle.serial_expiries is not None and not is_cut
    expiries = ((s, known.get(s, NO_EXPIRY)) for s in serials if s in known or is_complete)
    return {
        serial: at
        for serial, at in expiries
        if not has_revocation_expired(at, now) and (at or bundle.serial_expiries is not None)
    }


def keep_newest_revocations(
    revocations: dict[str, int], limit: int = REMEMBERED_MAX
) -> dict[str, int]:
    """Return the last `limit` revocations."""
    excess = len(revocations) - limit
    return dict(islice(revocations.items(), excess, None)) if excess > 0 else revocations.copy()
