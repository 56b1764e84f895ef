"""Wildcards that the CA signs but browsers reject."""

from collections.abc import Iterable

from broker.wire.certificates.acme import GuestEABCredentials
from broker.wire.certificates.guests import GuestView, is_name_within_domains
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning

REJECTED = "*.home.arpa"
"""Chromium treats `home.arpa` as a public suffix. The CA itself refuses `*.lan` and the like."""
REJECTION = f"Chromium-based browsers reject {REJECTED}"
REMEDY = "list each name, or use a subdomain such as '*.apps.home.arpa'"


def list_problems(names: Iterable[str]) -> tuple[Problem, ...]:
    if REJECTED not in names:
        return ()
    text = f"{REJECTION}; {REMEDY}"
    return (build_warning(ProblemCode.NAME_WILDCARD_REJECTED, text, REJECTED),)


def check_credentials(credentials: GuestEABCredentials) -> tuple[Problem, ...]:
    """Check what an ACME client may order, because ACME has no way to warn the client."""
    domains = credentials.below if credentials.allows_wildcards else ()
    return list_problems(credentials.names) or _check_domains(domains)


def check_guest(view: GuestView, now: int, *, has_new_domains: bool = False) -> tuple[Problem, ...]:
    """Check a server's names and current certificates, and its domains when they are granted."""
    if view.guest.use == "client" or view.guest.state == "revoked":
        return ()
    names = set(view.guest.names)
    for certificate in view.certificates:
        if certificate.state == "active" and certificate.not_after > now:
            names.update(certificate.names)
    domains = view.guest.below if has_new_domains and view.allows_wildcards else ()
    return list_problems(names) or _check_domains(domains)


def _check_domains(domains: tuple[str, ...]) -> tuple[Problem, ...]:
    if not is_name_within_domains(REJECTED.removeprefix("*."), domains):
        return ()
    text = f"the client may order {REJECTED}, which Chromium-based browsers reject; {REMEDY}"
    return (build_warning(ProblemCode.NAME_WILDCARD_REJECTED, text, REJECTED),)
