"""Check that this host's certificate matches its key, chains to the pinned root and is current."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from broker.certfiles.x509_fields import PARSE_ERRORS
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node import certificates
from broker.display import thresholds
from broker.display.duration import format_duration, format_time_left
from broker.display.formatting import short_serial
from broker.wire.node import Membership

NAME = "certificate"


class LiveCertificateStatus(msgspec.Struct, frozen=True):
    """The results of inspecting the live certificate files.

    Attributes:
        leaf: A summary of the certificate.
        renew_at: The time at which renewal is due.
        mismatched_keys: Files whose private key does not match the certificate.
        chain_error: Why the chain does not verify against the pinned root; empty if it does.
        delivery_error: Why the last deployment failed; empty if it succeeded.
    """

    leaf: certificates.LeafSummary
    renew_at: int
    mismatched_keys: tuple[str, ...] = ()
    chain_error: str = ""
    delivery_error: str = ""


def check_live_cert_key_chain_and_expiry(node: DoctorContext) -> Iterator[Finding]:
    """Read and check the live certificate files."""
    membership, live = node.membership, node.live_certificate_dir
    if membership is None or live is None:
        is_corrupt = node.paths.membership.exists()
        detail = (
            f"cannot read {node.paths.membership}" if is_corrupt else "not a member of any mesh"
        )
        hint = node.format_command("join INVITE")
        yield Finding(NAME, "fail" if is_corrupt else "skip", detail, hint)
        return
    renew_command = node.format_command("cert renew")
    try:
        facts = _read_live_certificate_status(live, membership, node)
    except FileNotFoundError:
        start_hint = f"{node.format_command('up')}, then {node.format_command('ps')}"
        yield Finding(NAME, "fail", f"{membership.host} has no certificate ({live})", start_hint)
    except OSError as error:
        yield Finding(NAME, "fail", f"cannot read {error.filename}: {error.strerror}")
    except PARSE_ERRORS as error:
        yield Finding(
            NAME, "fail", f"{live} contains no usable certificate: {error}", renew_command
        )
    else:
        yield from build_certificate_findings(facts, node.now, renew_command)


def build_certificate_findings(
    facts: LiveCertificateStatus, now: int, renew_command: str
) -> Iterator[Finding]:
    """Yield the key, chain and expiry findings. `renew_command` is the hint for failures."""
    leaf = facts.leaf
    if facts.mismatched_keys:
        key_files = ", ".join(facts.mismatched_keys)
        yield Finding(
            "pair", "fail", f"{key_files}: the key does not match the certificate", renew_command
        )
    else:
        yield Finding("pair", "ok", "key and certificate match")
    if facts.chain_error:
        yield Finding("chain", "fail", facts.chain_error, renew_command)
    else:
        yield Finding("chain", "ok", "chains to the pinned root")
    summary = f"{short_serial(leaf.serial)} {format_time_left(leaf.not_after, now)}"
    overdue_s = now - facts.renew_at
    if leaf.not_before > now:
        early = f"not valid for another {format_duration(leaf.not_before - now)}; check the clock"
        yield Finding(NAME, "fail", early, "timedatectl")
    elif leaf.not_after < now:
        yield Finding(NAME, "fail", summary, renew_command)
    elif thresholds.is_renewal_overdue(facts.renew_at, leaf.not_after, now):
        cause = f": {facts.delivery_error}" if facts.delivery_error else ""
        yield Finding(
            NAME,
            "warn",
            f"{summary}, renewal overdue by {format_duration(overdue_s)}{cause}",
            renew_command,
        )
    else:
        schedule = (
            "due for renewal" if overdue_s >= 0 else f"renews in {format_duration(-overdue_s)}"
        )
        yield Finding(NAME, "ok", f"{summary}, {schedule}")


def _read_live_certificate_status(
    live: Path, membership: Membership, node: DoctorContext
) -> LiveCertificateStatus:
    certificate = x509.load_pem_x509_certificate((live / "cert.pem").read_bytes())
    leaf, policy = certificates.summarize_certificate(certificate), node.settings.policy
    last = certificates.read_last_deployment_result(live.parent)
    return LiveCertificateStatus(
        leaf=leaf,
        renew_at=leaf.compute_renewal_time(policy.renew_at, policy.leaf_lifetime.s),
        mismatched_keys=tuple(
            name
            for name in ("key.pem", "combined.pem")
            if not _key_matches_certificate(live / name, certificate)
        ),
        chain_error=_find_chain_error(certificate, live / "chain.pem", membership),
        delivery_error=last.detail if last.state == "failed" else "",
    )


def _key_matches_certificate(file: Path, certificate: x509.Certificate) -> bool:
    """Return whether the private key in `file` matches the certificate."""
    key = load_pem_private_key(file.read_bytes(), password=None).public_key()
    key_format = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return key.public_bytes(*key_format) == certificate.public_key().public_bytes(*key_format)


def _find_chain_error(leaf: x509.Certificate, chain: Path, membership: Membership) -> str:
    """Verify the chain to a pinned root, ignoring expiry. Return the error, or an empty string."""
    roots = x509.load_pem_x509_certificates(
        "\n".join((membership.root_pem, *membership.other_roots)).encode()
    )
    intermediates = x509.load_pem_x509_certificates(chain.read_bytes())
    middle = (leaf.not_valid_before_utc.timestamp() + leaf.not_valid_after_utc.timestamp()) / 2
    when = datetime.fromtimestamp(middle, UTC)
    verifier = PolicyBuilder().store(Store(roots)).time(when).build_client_verifier()
    try:
        verifier.verify(leaf, intermediates)
    except VerificationError as error:
        return f"peers would reject this certificate: {error}"
    return ""
