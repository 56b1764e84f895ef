"""Check when the CA certificates expire and whether the CA key is unlocked."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import msgspec
from cryptography import x509

from broker.cli.doctor import health
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.common import path_checks
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.display import thresholds
from broker.common.duration import format_time_left
from broker.common.errors import MeshError
from broker.common.sentences import Command
from broker.wire.authority.ca import GetCAInfo

NAME = "CA"


class CAStatus(msgspec.Struct, frozen=True):
    """The earliest expiry in the CA chain, for when the broker reports no problem with the CA.

    If `root_expires_later` is true, the intermediate CA certificate can be renewed on the host
    named by `root_key_host`. Otherwise the CA must be replaced by a rollover.
    """

    not_after: int
    is_holder: bool
    root_expires_later: bool = False
    root_key_host: str = "the primary"


def check_ca_expiry_and_lock_state(node: DoctorContext) -> Iterator[Finding]:
    """Check the CA certificates, read from the CA directory or else this host's chain."""
    ca_dir = node.paths.authority
    live = node.live_certificate_dir
    is_holder = path_checks.exists(ca_dir / "issuing.pem")
    files = [ca_dir / "issuing.pem", ca_dir / "root.pem"] if is_holder else []
    if not is_holder and live is not None:
        # Prefer trust/ca.pem, which tracks CA renewals; chain.pem is only as new as the
        # certificate.
        trust_file = node.paths.trust / "ca.pem"
        files = [trust_file if path_checks.exists(trust_file) else live / "chain.pem"]
    try:
        expiries = [expiry for file in files for expiry in _read_expiry_times(file)]
    except FileNotFoundError:
        expiries = []
    except OSError as error:
        yield Finding(NAME, "fail", f"cannot read {error.filename}: {error.strerror}")
        return
    except PARSE_ERRORS as error:
        yield Finding(NAME, "fail", f"{ca_dir} is corrupt: {error}", "docs/guides/recover.md")
        return
    if not expiries:
        yield Finding(NAME, "skip", "this host has no CA certificate yet")
        return
    if problems := health.list_for_check(node, "ca"):
        yield from (health.to_finding(NAME, problem) for problem in problems)
        return
    issuing, *roots = expiries
    authority = CAStatus(
        min(expiries),
        is_holder,
        issuing < min(roots, default=0),
        _find_root_key_host(node),
    )
    yield from build_expiry_findings(authority, node.now)


def build_expiry_findings(authority: CAStatus, now: int) -> Iterator[Finding]:
    remaining = format_time_left(authority.not_after, now)
    renew_hint = Command("certmesh ca rollover start", on="the primary", host_last=True)
    if authority.root_expires_later:
        renew_hint = Command("certmesh ca renew", on=authority.root_key_host, host_last=True)
    if authority.not_after <= now:
        yield Finding(
            NAME, "fail", f"{remaining}: the CA can no longer issue certificates", renew_hint
        )
    elif authority.not_after - now < thresholds.CA_EXPIRY_WARNINGS_S[0]:
        yield Finding(NAME, "warn", remaining, renew_hint)
    else:
        yield Finding(
            NAME, "ok", f"{remaining}{', CA key is on this host' if authority.is_holder else ''}"
        )


def _find_root_key_host(node: DoctorContext) -> str:
    """Return the host that has the root key, or "the primary" if it is unknown."""
    with contextlib.suppress(MeshError):
        return node.call(GetCAInfo()).root_key or "the primary"
    return "the primary"


def _read_expiry_times(file: Path) -> Iterator[int]:
    certificates = x509.load_pem_x509_certificates(file.read_bytes())
    # In ca.pem, the certificates of a rollover's other CA follow those of the active one.
    for certificate in certificates[:2] if file.name == "ca.pem" else certificates:
        yield int(certificate.not_valid_after_utc.timestamp())
