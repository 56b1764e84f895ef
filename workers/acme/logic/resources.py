"""Build and parse ACME resource objects (RFC 8555, 7.1).

Field order matters for acme.sh: a challenge must start with `type`, `status`, `url` and `token`,
and must have no `error` field while it is pending. An authorization for a name that an operator
granted is valid from the start, but still lists a challenge because some clients expect one.
"""

import re
import ssl
from collections.abc import Mapping
from datetime import datetime
from ipaddress import ip_address
from types import MappingProxyType
from typing import Annotated, Any, TypeGuard

import msgspec

from broker.common.certfiles.pem import split_concatenated_der
from broker.common.display.formatting import format_rfc3339
from broker.common.units import UnixSeconds
from broker.wire.certificates.acme import CONTACTS_MAX, ACMEAccount, ACMECertificate, ACMEOrder
from broker.wire.certificates.challenges import (
    ACMEAuthorizationState,
    ProofState,
    get_challenge_types_for_name,
)
from broker.wire.certificates.key_authorization import derive_challenge_token
from broker.wire.hostname import is_ip_address
from workers.acme.logic import problems
from workers.acme.logic.jws import decode_base64url
from workers.acme.logic.urls import BaseURL

JSONObject = dict[str, Any]
WILDCARD = "*."
_AUTHORIZATION_STATUS: Mapping[ProofState, str] = MappingProxyType(
    {
        "granted": "valid",
        "pending": "pending",
        "processing": "pending",
        "valid": "valid",
        "invalid": "invalid",
        "deactivated": "deactivated",
    }
)
_CHALLENGE_STATUS: Mapping[ProofState, str] = MappingProxyType(
    {**_AUTHORIZATION_STATUS, "processing": "processing", "deactivated": "invalid"}
)
"""RFC 8555, 7.1.6: an authorization stays pending while its challenge is processing."""
NAMES_MAX = 64
VALUE_LENGTH_MAX = 255
"""Maximum length of an identifier or a contact URL."""
ACE_PREFIX = "xn--"
_CERTIFICATE_ID = re.compile(r"([A-Za-z0-9_-]{1,86})\.([A-Za-z0-9_-]{1,86})")
_ZonedTime = Annotated[datetime, msgspec.Meta(tz=True)]


def build_directory_object(base_url: BaseURL, *, invited: bool) -> JSONObject:
    """Return the directory object. `invited` means that external account binding is required."""
    return {
        "newNonce": base_url.url("new-nonce"),
        "newAccount": base_url.url("new-account"),
        "newOrder": base_url.url("new-order"),
        "revokeCert": base_url.url("revoke-cert"),
        "keyChange": base_url.url("key-change"),
        "renewalInfo": base_url.url("renewal-info"),
        "meta": {"externalAccountRequired": True} if invited else {},
    }


def build_account_object(base_url: BaseURL, acme_account: ACMEAccount) -> JSONObject:
    return {
        "status": acme_account.state,
        "contact": acme_account.contact,
        "orders": base_url.url("account", acme_account.account_id, "orders"),
    }


def build_order_object(base_url: BaseURL, acme_order: ACMEOrder) -> JSONObject:
    indexes = range(len(acme_order.names))
    resource: JSONObject = {
        "status": acme_order.state,
        "expires": format_rfc3339(acme_order.expires_at),
        "identifiers": [build_identifier_object(name) for name in acme_order.names],
        "authorizations": [
            base_url.url("authz", f"{acme_order.order_id}-{index}") for index in indexes
        ],
        "finalize": base_url.url("order", acme_order.order_id, "finalize"),
    }
    if acme_order.not_after is not None:
        resource["notAfter"] = format_rfc3339(acme_order.not_after)
    if acme_order.replaces:
        resource["replaces"] = acme_order.replaces
    failed = next((proof for proof in acme_order.proofs if proof.problem), None)
    if failed is not None:
        resource["error"] = problems.build_failed_challenge_problem(failed)
    if acme_order.state == "valid":
        resource["certificate"] = base_url.url("cert", acme_order.order_id)
    return resource


def build_authorization_object(base_url: BaseURL, acme_order: ACMEOrder, index: int) -> JSONObject:
    """Return the authorization object for the order's name at `index`."""
    name = acme_order.names[index]
    proof = _get_authorization_state_at_index(acme_order, index)
    status = _AUTHORIZATION_STATUS[proof.state]
    if _is_order_expired(acme_order):
        status = "expired"
    kinds = (proof.challenge,) if proof.challenge else get_challenge_types_for_name(name)
    resource: JSONObject = {
        "status": status,
        "expires": format_rfc3339(acme_order.expires_at),
        "identifier": build_identifier_object(name.removeprefix(WILDCARD)),
        "challenges": [build_challenge_object(base_url, acme_order, index, kind) for kind in kinds],
    }
    if proof.state in {"granted", "deactivated"}:
        del resource["challenges"][1:]
    if name.startswith(WILDCARD):
        resource["wildcard"] = True
    return resource


def build_challenge_object(
    base_url: BaseURL, acme_order: ACMEOrder, index: int, kind: str
) -> JSONObject:
    """Return a challenge object for the order's name at `index`."""
    proof = _get_authorization_state_at_index(acme_order, index)
    resource: JSONObject = {
        "type": kind,
        "status": _CHALLENGE_STATUS[proof.state],
        "url": base_url.url("challenge", f"{acme_order.order_id}-{index}-{kind}"),
        "token": derive_challenge_token(acme_order.order_id, index, kind),
    }
    if proof.state in {"granted", "valid"}:
        resource["validated"] = format_rfc3339(proof.at or acme_order.created_at)
    if proof.problem:
        resource["error"] = problems.build_failed_challenge_problem(proof)
    return resource


def _get_authorization_state_at_index(acme_order: ACMEOrder, index: int) -> ACMEAuthorizationState:
    return acme_order.proofs[index] if acme_order.proofs else ACMEAuthorizationState("granted")


def _is_order_expired(acme_order: ACMEOrder) -> bool:
    """Return whether the order is invalid because it expired, not because a name failed."""
    name_failed = any(proof.state in {"invalid", "deactivated"} for proof in acme_order.proofs)
    return acme_order.state == "invalid" and not name_failed


def is_challenge_pending(acme_order: ACMEOrder, index: int) -> bool:
    """Return whether the name at `index` needs a challenge that has not been started."""
    return _get_authorization_state_at_index(acme_order, index).state == "pending"


def is_challenge_processing(acme_order: ACMEOrder, index: int) -> bool:
    """Return whether the name at `index` is being validated."""
    return _get_authorization_state_at_index(acme_order, index).state == "processing"


def is_challenge_type_offered(acme_order: ACMEOrder, index: int, kind: str) -> bool:
    """Return whether this challenge type is offered for the name at `index`."""
    return index < len(acme_order.names) and kind in get_challenge_types_for_name(
        acme_order.names[index]
    )


def build_identifier_object(name: str) -> dict[str, str]:
    """Return the ACME identifier object for a DNS name or IP address."""
    return {"type": "ip" if is_ip_address(name) else "dns", "value": name}


def parse_identifiers(content: JSONObject) -> tuple[str, ...]:
    """Return the identifier values of a new-order request, deduplicated but not normalized.

    Raises:
        ACMEError: The list is empty or too long, or a value does not match its type.
    """
    identifiers = content.get("identifiers")
    if not isinstance(identifiers, list) or not 0 < len(identifiers) <= NAMES_MAX:
        raise problems.make_malformed_error(f"an order must have 1 to {NAMES_MAX} identifiers")
    unique: dict[str, str] = {}
    for value in map(_parse_identifier, identifiers):
        unique.setdefault(str(ip_address(value)) if is_ip_address(value) else value.lower(), value)
    return tuple(unique.values())


def _parse_identifier(entry: object) -> str:
    kind, value = (entry.get("type"), entry.get("value")) if isinstance(entry, dict) else ("", "")
    if not _is_nonempty_string_within_limit(kind) or not _is_nonempty_string_within_limit(value):
        raise problems.make_malformed_error(
            "an identifier must have a type (dns or ip) and a value"
        )
    if kind not in {"dns", "ip"}:
        raise problems.ACMEError(
            "unsupportedIdentifier",
            problems.BAD_REQUEST,
            f"identifiers of type {kind[:40]} are not supported",
            hint="use the type dns or ip",
        )
    if not value.isascii() or "%" in value or not all(map(_is_valid_label, value.split("."))):
        raise problems.ACMEError(
            "rejectedIdentifier",
            problems.BAD_REQUEST,
            f"{value[:80]} is not in the form that it would have in a certificate",
            hint="use ASCII, valid xn-- labels and no trailing dot",
        )
    if (kind == "ip") != is_ip_address(value):
        hint = f"use the type {'ip' if kind == 'dns' else 'dns'}"
        raise problems.make_malformed_error(
            f"{value[:80]} is not a valid identifier of type {kind}", hint=hint
        )
    return value


def _is_nonempty_string_within_limit(value: object) -> TypeGuard[str]:
    return isinstance(value, str) and 0 < len(value) <= VALUE_LENGTH_MAX


def _is_valid_label(label: str) -> bool:
    """Return whether a label is not empty, and is valid Punycode if it claims to be (7.1.4)."""
    if not label.lower().startswith(ACE_PREFIX):
        return bool(label)
    encoded = label.lower().removeprefix(ACE_PREFIX).encode()
    try:
        decoded = encoded.decode("punycode")
    except UnicodeError:
        return False
    return not decoded.isascii() and decoded.isprintable() and decoded.encode("punycode") == encoded


def parse_contact(content: JSONObject) -> tuple[str, ...] | None:
    """Return the contact URLs of an account request, or None if it has none.

    Any scheme is accepted, because the CA never uses them.
    """
    contact = content.get("contact")
    if contact is None:
        return None
    if (
        not isinstance(contact, list)
        or len(contact) > CONTACTS_MAX
        or not all(
            url == "" or (_is_nonempty_string_within_limit(url) and url.isprintable())
            for url in contact
        )
    ):
        raise problems.ACMEError(
            "invalidContact",
            problems.BAD_REQUEST,
            f"contact must be a list of at most {CONTACTS_MAX} URLs of up to {VALUE_LENGTH_MAX} "
            "characters",
        )
    return tuple(filter(None, contact))


def parse_certificate_id(value: object) -> tuple[str, str]:
    """Return the authority key identifier and the serial, in hex, of an ID from RFC 9773, 4.1."""
    match = _CERTIFICATE_ID.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        raise problems.make_malformed_error(
            "the certificate ID must be the authority key identifier, a dot and the serial number"
        )
    issuer, serial = (decode_base64url(part, "the certificate ID") for part in match.groups())
    return issuer.hex(), f"{int.from_bytes(serial):x}"


def parse_timestamp(content: JSONObject, field: str) -> UnixSeconds | None:
    """Parse an optional timestamp field of an order. Go clients send year 1 for an unset time.

    Raises:
        ACMEError: The value is not an RFC 3339 timestamp.
    """
    value = content.get(field)
    if value in (None, ""):
        return None
    try:
        parsed = msgspec.convert(value, _ZonedTime)
        return None if parsed.year == 1 else UnixSeconds(max(0, int(parsed.timestamp())))
    except msgspec.ValidationError, ValueError, OverflowError:
        raise problems.make_malformed_error(
            f"{field} must be a timestamp such as 2030-01-31T12:00:00Z"
        ) from None


def encode_pem_chain(certificate: ACMECertificate, *, short: bool = False) -> bytes:
    """Return the chain as PEM without blank lines, at which some parsers stop.

    During a CA rollover it includes the cross-signed path to the old root, unless `short` is set.
    """
    parts = [
        certificate.leaf,
        certificate.issuing,
        *(() if short else split_concatenated_der(certificate.cross)),
    ]
    return "".join(ssl.DER_cert_to_PEM_cert(der) for der in parts).encode()
