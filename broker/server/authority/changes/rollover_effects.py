"""What a rollover means for the policy, and for clients that keep an older root.

Such a client reaches the new CA through the cross-certificate, and still applies its own root's
name constraints to every name in a certificate.
"""

from broker.common import public_ranges
from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import list_permitted_subtrees
from broker.common.display.formatting import format_date, group_digits
from broker.common.sentences import Command, Sentence, Wording
from broker.server.authority.keys import rollover_phases as phases
from broker.server.authority.names.policy import list_added_constraints
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import RolloverRow
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.cross_sign import (
    does_root_allow_two_intermediates,
    find_earliest_not_after,
)
from broker.server.rules.policy import rules
from broker.wire.authority.policy import Policy


def list_additions(row: RolloverRow) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the domains and networks that `finish` adds to the policy.

    They are read from the two intermediates, so any primary can finish what another started. An
    older release may have started it with a value that is now refused.
    """
    names, networks = list_added_constraints(row.retiring_issuing, row.issuing)
    domains = strip_wildcards(names)
    refused = public_ranges.find_public_suffixes(domains)
    refused += public_ranges.find_vast_networks(networks)
    return (
        tuple(domain for domain in domains if domain not in refused),
        tuple(network for network in networks if network not in refused),
    )


def strip_wildcards(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name.removeprefix(rules.WILDCARD_PREFIX) for name in names)


def list_policy_additions(old: Policy, new: Policy) -> tuple[str, ...]:
    before = {*old.names, *old.networks}
    return strip_wildcards(tuple(v for v in (*new.names, *new.networks) if v not in before))


def list_excluded(certificate: bytes, values: tuple[str, ...]) -> tuple[str, ...]:
    """Return the domains and networks that a CA certificate's name constraints do not permit."""
    subtrees = list_permitted_subtrees(parse_der_certificate(certificate))
    return tuple(
        value
        for value in values
        if subtrees and not any(root_limits.is_within(value, subtree) for subtree in subtrees)
    )


def find_earlier_rollover(ledger: Ledger, pin: str, now: int) -> RolloverRow | None:
    """Return the rollover that made the root `pin`, while clients can use its cross-certificate."""
    cross = ledger.get_rollover_cross_certificate(pin)
    if not cross or find_earliest_not_after(cross) <= now:
        return None
    return ledger.find_rollover_by_new_root_pin(pin)


def name_earlier_clients(earlier: RolloverRow) -> str:
    return (
        f"clients that still trust only the root from before {format_date(earlier.started_at)} "
        f"(sha256 {group_digits(earlier.retiring_pin[:16])} ...)"
    )


def describe_cut_off(ledger: Ledger, retiring_pin: str, now: int, *, is_switched: bool) -> Wording:
    """A root's path length allows one cross-certificate below it, so a chain spans one rollover."""
    earlier = find_earlier_rollover(ledger, retiring_pin, now)
    if earlier is None:
        return ""
    export = Command("certmesh ca export") if is_switched else Command("certmesh ca export --next")
    return Sentence(
        t"{name_earlier_clients(earlier)} fail from `finish` on, until they have the new root: "
        t"{export}"
    )


def describe_external_clients(ledger: Ledger, row: RolloverRow) -> Wording:
    cross = ledger.get_rollover_cross_certificate(row.pin)
    permitted = list_permitted_subtrees(parse_der_certificate(row.issuing))
    return phases.describe_impact_on_non_mesh_clients(
        "switched" if row.phase == "switched" else "trusting",
        format_date(find_earliest_not_after(cross)) if cross else None,
        all_clients_accept=does_root_allow_two_intermediates(row.retiring_root),
        refused=list_excluded(row.retiring_root, permitted),
    )
