"""Check how long this host's certificate, chain and CRLs stay valid if the CA goes offline."""

from collections.abc import Iterator
from pathlib import Path

from cryptography import x509
from msgspec.structs import replace

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.common import path_checks
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.display.formatting import format_expiry
from broker.common.duration import format_age, format_duration
from broker.common.sentences import Sentence, Wording
from broker.common.units import UnixSeconds
from broker.wire.certificates.expiry_dates import CRL_PARTS, ExpiryDates, find_earliest_expiry

NAME = "survival"
_CRL_PEM_FOOTER = b"-----END X509 CRL-----"


def check_outage_tolerance(node: DoctorContext) -> Iterator[Finding]:
    """Check the expiry of the certificate, chain and CRL files that services read."""
    if node.status is not None and node.status.node.put_out:
        yield Finding(NAME, "skip", "requires a host that the mesh accepts")
        return
    live = node.live_certificate_dir
    crl_file = node.paths.trust / "crl.pem"
    if live is None or not path_checks.exists(live / "cert.pem"):
        yield Finding(NAME, "skip", "there is no certificate yet")
        return
    try:
        expiries = _read_expiry_dates(live, crl_file)
    except PARSE_ERRORS as error:
        yield Finding(NAME, "fail", f"cannot parse this host's certificate or CRL files: {error}")
        return
    holder = ""
    for entry in node.status.deployments if node.status else ():
        is_own = node.status is not None and entry.host == node.status.node.host
        if is_own and entry.not_after and entry.not_after < (expiries.certificate or 0):
            expiries = replace(expiries, certificate=entry.not_after)
            holder = "" if entry.kind == "host" else entry.name
    yield build_earliest_expiry_finding(
        expiries,
        node.now,
        node.format_command("peers"),
        has_crl_file=path_checks.exists(crl_file),
        holder=holder,
    )


def build_earliest_expiry_finding(
    expiries: ExpiryDates, now: int, peers_command: Wording, *, has_crl_file: bool, holder: str = ""
) -> Finding:
    """Return a finding for whichever certificate or CRL expires first.

    If `has_crl_file` is true, services may be using the CRL file, so a CRL missing from it is a
    failure. `peers_command` is the hint for checking the connection to the source of new CRLs.
    `holder` names the deployment that the certificate belongs to, unless it is the host's own.
    """
    earliest = find_earliest_expiry(expiries)
    assert earliest is not None, "the certificate always has an expiry time"
    part = (
        f"certificate of {holder}" if holder and earliest.part == "certificate" else earliest.part
    )
    is_limited_by_crl = earliest.part in CRL_PARTS or (
        has_crl_file and None in (expiries.crl, expiries.root_crl)
    )
    hint = (
        Sentence(
            t"new CRLs come from the key holders; check that they are reachable: {peers_command}"
        )
        if is_limited_by_crl
        else ""
    )
    if earliest.at <= now:
        check = "deployments" if holder else "certificate"
        detail = (
            f"the {part} expired {format_age(earliest.at, now)}: "
            "services that check it reject "
            "all clients"
        )
        return Finding(NAME, "fail", detail, hint or f"see the {check} check")
    if has_crl_file and None in (expiries.crl, expiries.root_crl):
        detail = (
            "trust/crl.pem lacks the CRL of one CA: services that check the whole chain reject "
            "all clients"
        )
        return Finding(NAME, "fail", detail, hint)
    until = f"until {format_expiry(earliest.at, now)} ({format_duration(earliest.at - now)})"
    detail = f"works without a CA {until}, when the {part} expires"
    return Finding(NAME, "warn" if is_limited_by_crl else "ok", detail, hint)


def _read_expiry_dates(live: Path, crl_file: Path) -> ExpiryDates:
    leaf = x509.load_pem_x509_certificate((live / "cert.pem").read_bytes())
    issuing, root, *_ = x509.load_pem_x509_certificates((live / "chain.pem").read_bytes())
    crl_expiries = _read_crl_expiries(crl_file)
    return ExpiryDates(
        certificate=_get_certificate_expiry(leaf),
        issuing=_get_certificate_expiry(issuing),
        root=_get_certificate_expiry(root),
        crl=crl_expiries.get(issuing.subject),
        root_crl=crl_expiries.get(root.subject),
    )


def read_crls(path: Path) -> list[x509.CertificateRevocationList]:
    """Return the CRLs in a PEM file, or none if there is no file."""
    try:
        blocks = path.read_bytes().split(_CRL_PEM_FOOTER)[:-1]
    except FileNotFoundError:
        return []
    return [x509.load_pem_x509_crl(block + _CRL_PEM_FOOTER + b"\n") for block in blocks]


def _read_crl_expiries(path: Path) -> dict[x509.Name, UnixSeconds]:
    """Return the nextUpdate time of each CRL in the file by issuer."""
    return {
        crl.issuer: UnixSeconds(int(crl.next_update_utc.timestamp()))
        for crl in read_crls(path)
        if crl.next_update_utc is not None
    }


def _get_certificate_expiry(certificate: x509.Certificate) -> UnixSeconds:
    return UnixSeconds(int(certificate.not_valid_after_utc.timestamp()))
