"""Caches for frequent ledger reads, invalidated when the relevant journal head changes."""

from collections.abc import Callable
from functools import partial

import msgspec

from broker.server.ledger.features.backup_copies import CopiesSetting
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MeshRow, RolloverRow
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.server.rules.pki.external_constraints import ExternalChain
from broker.wire.hosts.roster import KeyHolder
from broker.wire.node import Membership


class SingleValueCache[T]:
    """Caches one value together with the key under which it was read.

    Use a row's hash as the key, not its sequence number, which can be reused after a rollback.
    """

    def __init__(self) -> None:
        self._cached: tuple[object, T] | None = None

    def get(self, key: object, read: Callable[[], T], *, may_be_stale: bool = False) -> T:
        """Return the cached value, calling `read` first if `key` has changed."""
        if self._cached is None or (self._cached[0] != key and not may_be_stale):
            self._cached = (key, read())
        return self._cached[1]


class RosterSummary(msgspec.Struct, frozen=True):
    """The key holders and the number of active members."""

    key_holders: tuple[KeyHolder, ...]
    members: int


class CrossSignedChain(msgspec.Struct, frozen=True):
    """A cross-signed chain from the current root to another root that clients trust.

    Attributes:
        cross: The cross-certificates that services send; see `Issued`.
        ends_at: The earliest expiry in the chain.
        root: The external root at the top of the chain, or b"" for an earlier root of this mesh.
    """

    cross: bytes
    ends_at: int
    root: bytes


class MeshCache:
    """Caches mesh-wide ledger reads until a journal entry arrives that could change them.

    Most requests are renewals or heartbeats, which do not invalidate the mesh-wide reads.
    """

    def __init__(self) -> None:
        self._mesh: SingleValueCache[MeshRow | None] = SingleValueCache()
        self._rollover: SingleValueCache[RolloverRow | None] = SingleValueCache()
        self._cross_chains: SingleValueCache[tuple[CrossSignedChain, ...]] = SingleValueCache()
        self._roster: SingleValueCache[RosterSummary] = SingleValueCache()
        self._bundle_sequence: SingleValueCache[int] = SingleValueCache()
        self._backup_copies: SingleValueCache[CopiesSetting] = SingleValueCache()

    def mesh(self, ledger: Ledger, *, may_be_stale: bool = False) -> MeshRow | None:
        return self._mesh.get(ledger.mesh_state_cache_key, ledger.mesh, may_be_stale=may_be_stale)

    def rollover(self, ledger: Ledger, *, may_be_stale: bool) -> RolloverRow | None:
        key = ledger.mesh_state_cache_key
        return self._rollover.get(key, ledger.rollover, may_be_stale=may_be_stale)

    def get_cross_signed_chains(self, ledger: Ledger) -> tuple[CrossSignedChain, ...]:
        """Return the cross-signed chains from the current root, best first."""
        mesh = self.mesh(ledger)
        read = partial(_read_cross_signed_chains, ledger, mesh)
        return self._cross_chains.get(ledger.mesh_state_cache_key, read)

    def get_roster_summary(self, ledger: Ledger, *, may_be_stale: bool) -> RosterSummary:
        read = partial(_read_roster_summary, ledger)
        return self._roster.get(ledger.mesh_state_cache_key, read, may_be_stale=may_be_stale)

    def get_last_bundle_change_sequence(self, ledger: Ledger) -> int:
        """Return the sequence number of the last journal entry that changed the trust bundle."""
        return self._bundle_sequence.get(ledger.head.hash, ledger.get_last_bundle_change_sequence)

    def get_backup_copies_setting(self, ledger: Ledger) -> CopiesSetting:
        return self._backup_copies.get(ledger.head.hash, ledger.get_backup_copies_setting)


def _read_cross_signed_chains(ledger: Ledger, mesh: MeshRow | None) -> tuple[CrossSignedChain, ...]:
    """Build the available cross-signed chains, best first.

    The order is: through the previous root to its external root, directly to an external root, and
    to the previous root only. OpenSSL follows the first matching certificate and never backtracks.
    Go tries them all and may need a shorter path (see `rules.pki.external_root`), so the first
    chain includes the certificates of the second.

    The path through the previous root has that root's limits. If it excludes more of the policy
    than the direct one, the direct certificate must come first.
    """
    if mesh is None:
        return ()
    pin = mesh.pin
    by_previous_root = ledger.get_rollover_cross_certificate(pin)
    rollover = ledger.find_rollover_by_new_root_pin(pin)
    external = ledger.get_external_root(pin)
    previous_external = (
        None if rollover is None else ledger.get_external_root(rollover.retiring_pin)
    )
    chains = []
    if by_previous_root and previous_external is not None and previous_external.cross:
        direct = external.cross if external is not None else b""
        path = by_previous_root + previous_external.cross
        chain = _make_cross_signed_chain(path + direct, previous_external.root)
        if external is not None and direct:
            shorter = _make_cross_signed_chain(direct + by_previous_root, external.root)
            chain = min(chain, shorter, key=partial(_count_excluded, mesh))
        chains.append(chain)
    if external is not None and external.cross:
        chains.append(_make_cross_signed_chain(external.cross, external.root))
    return (
        (*chains, _make_cross_signed_chain(by_previous_root)) if by_previous_root else tuple(chains)
    )


def _count_excluded(mesh: MeshRow, chain: CrossSignedChain) -> int:
    allowed = (*mesh.policy.names, *mesh.policy.networks)
    return len(ExternalChain(chain.cross, chain.root).find_names_violating_constraints(allowed))


def _make_cross_signed_chain(cross: bytes, root: bytes = b"") -> CrossSignedChain:
    return CrossSignedChain(cross, find_earliest_not_after(cross + root), root)


def _read_roster_summary(ledger: Ledger) -> RosterSummary:
    key_holders = tuple(
        KeyHolder(row.member_id, row.role, row.endpoint) for row in ledger.list_ca_key_holders()
    )
    return RosterSummary(key_holders, ledger.member_count())


def list_other_key_holders(
    holders: tuple[KeyHolder, ...], membership: Membership | None, host: str
) -> tuple[KeyHolder, ...]:
    """Return the key holders other than this node.

    Compare member IDs where known, because a host name can pass to another machine.
    """
    member_id = membership.member_id if membership is not None else ""
    return tuple(
        holder
        for holder in holders
        if (holder.member_id != member_id if holder.member_id else holder.endpoint.host != host)
    )
