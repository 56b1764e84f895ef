"""Choose the label under which an uninvited ACME client is listed as a certificate holder."""

import hashlib

from broker.server.holders.acme.state import ACMEState
from broker.server.holders.guests.names import require_available_guest_label
from broker.server.rules.pki.profile import parse_ip_san
from broker.server.rules.policy.names import MDNS_DOMAIN
from broker.server.rules.policy.rules import WILDCARD_PREFIX
from broker.wire.hostname import LABEL_LENGTH_MAX

SUFFIX_DIGITS = 6


def list_guest_label_candidates(acme: ACMEState, names: tuple[str, ...]) -> tuple[str, str]:
    """Return the label for a guest with these names, and another one in case it is taken.

    The label is the first DNS name. Directly under the mesh's domain or `.local`, it is the short
    name, as for a member.
    """
    first = next((name for name in names if parse_ip_san(name) is None), "")
    if first:
        label = first.removeprefix(WILDCARD_PREFIX)
    else:
        label = "guest-" + "".join(c if c.isalnum() else "-" for c in names[0]).strip("-")
    short, _, parent = label.partition(".")
    if parent in {acme.node.require_active_primary_role().domain, MDNS_DOMAIN}:
        label = short
    suffix = hashlib.sha256((first or names[0]).encode()).hexdigest()[:SUFFIX_DIGITS]
    return label, f"{short[: LABEL_LENGTH_MAX - SUFFIX_DIGITS - 1]}-{suffix}"


def choose_guest_label(acme: ACMEState, names: tuple[str, ...]) -> str:
    """Return an unused label for a new guest (here, an ACME client) with these names.

    Only another guest's label is avoided. The name of a member, even a revoked one, is refused.

    Raises:
        NameNotAllowedError: The label is invalid or is the name of a member.
        ConflictError: Both candidates are taken, or the label is the name of a revoked member.
    """
    label, fallback = list_guest_label_candidates(acme, names)
    is_taken = acme.ledger.find_active_guest_by_label(label) is not None
    return require_available_guest_label(acme.guests, fallback if is_taken else label)
