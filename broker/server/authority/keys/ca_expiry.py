"""Warn about CA certificate expiry: when it happens, and what to run where."""

import msgspec

from broker.common.display import thresholds
from broker.common.sentences import Wording
from broker.common.units import UnixSeconds
from broker.server.authority.keys import cross_certificate_status, root_key
from broker.server.authority.keys.state import AuthorityState
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.wire.monitoring.problems import Action


class CAExpiryWarning(msgspec.Struct, frozen=True):
    """A warning that a CA certificate expires soon.

    `step` is the number of `thresholds.CA_EXPIRY_WARNINGS_S` already passed.
    """

    not_after: UnixSeconds
    step: int
    action: Action

    @property
    def command(self) -> Wording:
        return self.action.marked_text


def build_issuing_ca_warning(authority: AuthorityState, now: UnixSeconds) -> CAExpiryWarning | None:
    """Return a warning if the issuing certificate expires soon, otherwise None.

    Warnings never start before the second half of the validity period, which matters for
    certificates valid for less than two years.
    """
    vault = authority.keys.vault
    if vault is None:
        return None
    expires_at = find_earliest_not_after(vault.issuing)
    not_before = int(parse_der_certificate(vault.issuing).not_valid_before_utc.timestamp())
    step = sum(
        1
        for threshold_s in thresholds.CA_EXPIRY_WARNINGS_S
        if expires_at - now < min(threshold_s, (expires_at - not_before) // 2)
    )
    return (
        CAExpiryWarning(UnixSeconds(expires_at), step, advise_renewal(authority)) if step else None
    )


def build_cross_signature_warning(
    authority: AuthorityState, now: UnixSeconds
) -> CAExpiryWarning | None:
    """Return a warning if devices that trust only the external root will soon reject this mesh."""
    chain = cross_certificate_status.find_last_expiring_external_chain(authority)
    if chain is None:
        return None
    expires_at = cross_certificate_status.get_cutoff_time(authority, chain)
    step = sum(
        1 for threshold_s in thresholds.CA_EXPIRY_WARNINGS_S if expires_at - now < threshold_s
    )
    if not step:
        return None
    is_root_expiring = find_earliest_not_after(chain.root) <= chain.ends_at
    # If the external root itself is expiring, it cannot sign for longer, so devices must install
    # the mesh's root.
    return CAExpiryWarning(
        expires_at, step, Action(f"certmesh ca {'export' if is_root_expiring else 'request FILE'}")
    )


def advise_renewal(authority: AuthorityState) -> Action:
    """Return the command that extends or replaces the CA, and where to run it."""
    vault = authority.keys.vault
    if authority.node.rollover() is not None:
        return Action("certmesh ca rollover status")
    if vault is None or find_earliest_not_after(vault.issuing) >= find_earliest_not_after(
        vault.root
    ):
        return Action("certmesh ca rollover start")
    holder = root_key.find_host(authority)
    if holder == authority.node.host or root_key.get_sharing(authority) == "shared":
        return Action("certmesh ca renew")
    return Action("certmesh ca renew", holder) if holder else Action("certmesh ca rollover start")
