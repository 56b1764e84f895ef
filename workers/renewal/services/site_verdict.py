"""Judge whether a site refuses revoked clients, and update its record. No I/O.

A service does not report its CRL, so it is inferred from the client certificates that the service
refuses. In TLS 1.3 the client finishes the handshake before the server checks its certificate, and
nginx refuses only in its HTTP response, so what counts is the response after the handshake.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from broker.common.deploy.sites import FAILURES, Result, Site
from broker.wire.revocation.checks import VERDICT_HEADER

REFUSED = "refused"
SILENT = "silent"
UNREACHABLE = "unreached"
"""The server closed the connection, sent nothing, or did not get as far as the certificate."""
STATUS_LENGTH = len("HTTP/1.1 200")
_READS_CRL = ("enforced", "outdated")
_OVERLOADED = ("HTTP/1.1 429", "HTTP/1.1 5")

Client = Literal["own", "newest", "always", "none"]
"""This host's certificate, one that only the newest CRL revokes, one that all do, or none."""


class Response(NamedTuple):
    """A server's first bytes or one of the constants above, and if it asked for a certificate."""

    text: str
    has_asked: bool = True

    @property
    def status(self) -> str:
        return self.text[:STATUS_LENGTH]

    @property
    def is_http(self) -> bool:
        return self.text.startswith("HTTP/")

    @property
    def is_from_application(self) -> bool:
        """Whether an HTTP request got past the check of its certificate."""
        return self.is_http and self.text[9:].startswith(("2", "3", "401", "404", "405"))

    @property
    def has_verdict(self) -> bool:
        """Whether the revocation check has refused the request."""
        header = f"\r\n{VERDICT_HEADER}: revoked\r\n".lower()
        return self.status == "HTTP/1.1 403" and header in self.text.lower()


class SiteTestPlan(NamedTuple):
    """How to test a site.

    Attributes:
        targets: With the names in `sans`, they give the client paths.
        revoked: The client that the site has to refuse.
        needs_verdict: See `classify`.
        fallback: The address to try if the first one does not answer.
        follows_change: This is the first test since a reload or a start.
    """

    site: Site
    targets: tuple[str, ...]
    sans: tuple[str, ...]
    revoked: Client
    needs_verdict: bool = False
    fallback: str = ""
    follows_change: bool = False


class Observation(NamedTuple):
    """The result of a test, and how many connections it took.

    `has_passing_path` means that it checks a CRL at the configured address, but fails at another.
    """

    result: Result
    address: str
    at: int
    connections: int = 0
    has_passing_path: bool = False


Connect = Callable[[Client], Response]


def classify(connect: Connect, revoked: Client, *, needs_verdict: bool = False) -> Result:
    """Test one path to a site, which has to refuse the client `revoked`.

    A site that `needs_verdict` may refuse this host for not being on its list, so only the
    revocation check's own verdict counts there.
    """
    result = _try_client(connect, revoked, needs_verdict=needs_verdict)
    if revoked == "newest" and result in {"admits_revoked", "same_error", "no_verdict"}:
        result = _try_client(connect, "always", needs_verdict=needs_verdict)
        return "outdated" if result == "enforced" else result
    return result


def _try_client(connect: Connect, client: Client, *, needs_verdict: bool) -> Result:
    revoked = connect(client)
    if revoked.text == UNREACHABLE:
        return "unreachable"
    if revoked.has_verdict:
        return "enforced"
    if needs_verdict:
        return "admits_revoked" if revoked.is_from_application else "no_verdict"
    # A restart also closes a connection, so a close counts only if it happens twice.
    if (own := connect("own")).text == REFUSED:
        own = connect("own")
    if revoked.text == REFUSED:
        revoked = connect(client)
    result = _compare(revoked, own)
    return result if revoked.has_asked or result not in FAILURES else "public"


def _compare(revoked: Response, own: Response) -> Result:
    has_timed_out = SILENT in {revoked.text, own.text} and revoked.status not in {REFUSED, own.text}
    if UNREACHABLE in {revoked.text, own.text} or has_timed_out:
        return "unreachable"
    if own.status in {REFUSED, "HTTP/1.1 400"}:  # nginx refuses a certificate with a 400
        return "refuses_valid"
    # A rate limit or a failing backend changes the status without regard to the certificate.
    is_noise = revoked.text.startswith(_OVERLOADED) or (
        revoked.is_from_application and not own.is_from_application
    )
    if revoked.status != own.status and not is_noise:
        return "enforced"
    return "same_error" if revoked.is_http and not revoked.is_from_application else "admits_revoked"


def combine(site: Site, paths: Sequence[Observation]) -> Observation:
    """Return the worst of a site's paths, of which the first is at the configured address.

    A firewall may hide another address from this host. That matters only if the fault was there.
    """
    if failed := [path for path in paths if path.result in FAILURES]:
        worst = min(failed, key=lambda path: list(FAILURES).index(path.result))
        return worst._replace(has_passing_path=paths[0].result in _READS_CRL)
    silent = (path for path in paths if path.result == "unreachable")
    return next((p for p in silent if site.has_fault and p.address == site.address), paths[0])


def record(site: Site, seen: Observation) -> Site:
    """Apply a test. Refusing a revoked client sets the requirement, and silence ends no fault."""
    if seen.result == "unreachable" and site.has_fault:
        return site
    reads_crl = seen.result in _READS_CRL or seen.has_passing_path
    return replace(
        site,
        is_required=site.is_required or reads_crl,
        is_only_stated=site.is_only_stated and not reads_crl,
        result=seen.result,
        address=seen.address,
        tested_at=seen.at,
    )


def needs_confirmation(plan: SiteTestPlan, seen: Observation) -> bool:
    """Return whether a test has found a fault that an unfinished reload could explain."""
    is_new = plan.follows_change or seen.result != plan.site.result
    return (
        is_new and seen.result in {*FAILURES, "unreachable"} and record(plan.site, seen).is_required
    )


def invalidate(site: Site) -> Site:
    """Forget a result from before a change, unless it is a problem."""
    return site if site.has_fault or site.is_silent else replace(site, result="untested")


def forget_silence(site: Site) -> Site:
    return replace(site, result="untested") if site.is_silent else site


def reconcile(
    stored: Iterable[Site], probed: Iterable[Site], required: Collection[str]
) -> list[Site]:
    """Return a record for each probed site, and for each required one that is no longer probed."""
    known = {site.label: site for site in stored if not _is_superseded(site, required)}
    current = []
    for new in probed:
        site = known.pop(new.label, new)
        if site.is_among(required) and not site.is_required:
            site = replace(new, is_required=True, is_only_stated=True)
        current.append(replace(site, is_probed=True))
    gone = (replace(invalidate(s), is_probed=False) for s in known.values() if s.is_required)
    return [*current, *gone]


def _is_superseded(site: Site, required: Collection[str]) -> bool:
    """Return whether another `--require-crl-test` has replaced the site's only requirement."""
    return site.is_only_stated and bool(required) and not site.is_among(required)


def reset(sites: Iterable[Site], chosen: Collection[str]) -> list[Site]:
    return [Site(site.name, site.port) if site.is_among(chosen) else site for site in sites]


def describe_faults(service: str, sites: Sequence[Site]) -> str:
    """Describe the first failed site, and say what to do about those that cannot be tested."""
    failed = [f"{s.label} at {s.address} {FAILURES[s.result]}" for s in sites if s.is_probed]
    texts = failed[:1]
    if gone := [site.label for site in sites if not site.is_probed]:
        options = " ".join(f"--reset-crl-test {label}" for label in gone)
        texts.append(
            f"{gone[0]} must refuse revoked clients, but can no longer be tested; restore its "
            f"name and probe, or stop testing it: certmesh cert edit {service} {options}"
        )
    return "; ".join(texts)


def describe_silence(service: str, site: Site) -> str:
    return (
        f"{site.label} must refuse revoked clients, but does not answer at {site.address}; "
        f"if the site is gone, run: certmesh cert edit {service} --reset-crl-test {site.label}"
    )
