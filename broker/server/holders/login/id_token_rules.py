"""Decide who a verified ID token names, whether it is fresh, and which roles it earns. No I/O."""

import hashlib
import re
from itertools import accumulate

from broker.common.duration import format_duration_floor
from broker.common.errors import ForbiddenError
from broker.common.sentences import Command
from broker.common.text import abbreviate_list
from broker.wire.people.login import CLAIM_LENGTH_MAX, LoginConfig, VerifiedClaims
from broker.wire.people.ssh import NAME_PATTERN

TOKEN_AGE_S_MAX = 600
"""Entra dates its tokens five minutes back. It must not exceed `LIFETIME_S_MIN`."""
TOKEN_AHEAD_S_MAX = 60
SUBJECT_PREFIX = "sub_"
GROUPS_TEXT_MAX = 500


def require_fresh_token(claims: VerifiedClaims, now: int) -> None:
    """Refuse a token from long ago or from the future (OpenID Connect Core 3.1.3.7, step 10)."""
    age_s = now - claims.issued_at
    if not -TOKEN_AHEAD_S_MAX <= age_s <= TOKEN_AGE_S_MAX:
        when = f"{format_duration_floor(abs(age_s))} {'ago' if age_s > 0 else 'in the future'}"
        raise ForbiddenError(
            f"by the CA's clock, the ID token was issued {when}",
            hint="sign in again; if that fails too, correct the clock of the CA or the provider",
        )


def make_person_id(claims: VerifiedClaims) -> str:
    """Identify an account. Only the issuer and subject are stable (OpenID Connect Core 5.7)."""
    return hashlib.sha256(f"{claims.issuer}\0{claims.subject}".encode()).hexdigest()[:32]


def normalize_email(email: str) -> str:
    """Lowercase only ASCII letters, so that no other character can turn into one."""
    return re.sub(r"[A-Z]", lambda letter: letter[0].lower(), email)


def get_verified_email(claims: VerifiedClaims) -> str:
    return normalize_email(claims.email) if claims.email_verified and "@" in claims.email else ""


def get_unverified_names(claims: VerifiedClaims) -> tuple[str, str]:
    """Return the unverified address and the user name, which only find and refuse a person."""
    email = "" if get_verified_email(claims) else claims.email[:CLAIM_LENGTH_MAX]
    return normalize_email(email), normalize_email(claims.username[:CLAIM_LENGTH_MAX])


def choose_label(claims: VerifiedClaims) -> str:
    """Return the label for a first sign-in: the verified email address, or else the subject."""
    candidates = (get_verified_email(claims), SUBJECT_PREFIX + claims.subject)
    return next(filter(is_person_label, candidates), SUBJECT_PREFIX + make_person_id(claims))


def is_person_label(label: str) -> bool:
    """Return whether a person could have this label.

    It becomes a certificate's common name. No member or guest can have the same one, because their
    names contain neither `@` nor `_`.
    """
    has_form = ("@" in label) != label.startswith(SUBJECT_PREFIX)
    return has_form and re.fullmatch(NAME_PATTERN, label) is not None


def make_block_label(name: str) -> str:
    """Return the label under which a name is blocked before anyone has signed in with it.

    An address that cannot be a label gets a similar one, with a hash that keeps it distinct.
    """
    local, _, domain = name.rpartition("@")
    if is_person_label(name) or not local or not domain:
        return name
    local, domain = (re.sub(r"[^a-z0-9.-]", "_", part)[:22] for part in (local, domain))
    return f"_{local}@{domain}_{hashlib.sha256(name.encode()).hexdigest()[:16]}"


def map_roles(config: LoginConfig, claims: VerifiedClaims) -> tuple[str, ...]:
    """Return the person's roles, or raise `ForbiddenError` with the reason why there are none."""
    email = get_verified_email(claims)
    roles = {rule.role for rule in config.groups if rule.name in (claims.groups or ())}
    roles |= {rule.role for rule in config.users if rule.name == email}
    if roles:
        return tuple(sorted(roles))
    causes = []
    if config.groups:
        causes.append(_explain_unmatched_groups(config, claims))
    if config.users:
        causes.append(_explain_unmatched_email(claims))
    raise ForbiddenError(
        f"{(claims.email or claims.subject)[:80]!r} has no role: {', and '.join(causes)}",
        hint=t"an administrator must correct the provider's claims or group memberships, or add a "
        t"rule with {Command('certmesh login enable')}",
    )


def _explain_unmatched_groups(config: LoginConfig, claims: VerifiedClaims) -> str:
    if claims.groups is None:
        return f"the ID token has no {config.groups_claim!r} claim"
    names = [repr(group[:60]) for group in claims.groups]
    shown = sum(total <= GROUPS_TEXT_MAX for total in accumulate(len(n) + 2 for n in names))
    groups = abbreviate_list(names, limit=shown)
    return f"no rule matches your groups ({groups or 'none'})"


def _explain_unmatched_email(claims: VerifiedClaims) -> str:
    if not claims.email:
        return "the ID token has no 'email' claim"
    if not get_verified_email(claims):
        return "the provider has not verified your address ('email_verified' is not true)"
    return "no rule matches your email address"
