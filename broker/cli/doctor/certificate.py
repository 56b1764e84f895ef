"""Check that this host's certificate matches its key, chains to the pinned root and is current."""

from collections.abc import Iterator, Sequence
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

from broker.cli.doctor import health
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node import certificates
from broker.common import path_checks
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.display.formatting import short_serial
from broker.common.duration import format_duration, format_time_left
from broker.common.sentences import Sentence, Wording
from broker.wire.monitoring.problems import HealthProblem
from broker.wire.node import Membership

NAME = "certificate"


class LiveCertificateStatus(msgspec.Struct, frozen=True):
    """The results of inspecting the live certificate files.

    Attributes:
        leaf: A summary of the certificate.
        renew_at: When the broker plans the renewal, or None if it does not say.
        mismatched_keys: Files whose private key does not match the certificate.
        chain_error: Why the chain does not verify against the pinned root; empty if it does.
    """

    leaf: certificates.LeafSummary
    renew_at: int | None
    mismatched_keys: tuple[str, ...] = ()
    chain_error: str = ""


def check_live_cert_key_chain_and_expiry(node: DoctorContext) -> Iterator[Finding]:
    """Read and check the live certificate files."""
    membership = node.membership
    live = node.live_certificate_dir
    if membership is None or live is None:
        is_corrupt = path_checks.exists(node.paths.membership)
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
        start_hint = Sentence(t"{node.format_command('up')}, then {node.format_command('ps')}")
        yield Finding(NAME, "fail", f"{membership.host} has no certificate ({live})", start_hint)
    except OSError as error:
        yield Finding(NAME, "fail", f"cannot read {error.filename}: {error.strerror}")
    except PARSE_ERRORS as error:
        yield Finding(
            NAME, "fail", f"{live} contains no usable certificate: {error}", renew_command
        )
    else:
        problems = health.list_for_check(node, NAME)
        yield from build_certificate_findings(facts, node.now, renew_command, problems)


def build_certificate_findings(
    facts: LiveCertificateStatus,
    now: int,
    renew_command: Wording,
    problems: Sequence[HealthProblem] = (),
) -> Iterator[Finding]:
    """Yield the key, chain and expiry findings. The broker's `problems` take precedence."""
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
    if problems:
        yield from (health.to_finding(NAME, problem) for problem in problems)
    elif leaf.not_before > now:
        early = f"not valid for another {format_duration(leaf.not_before - now)}; check the clock"
        yield Finding(NAME, "fail", early, "timedatectl")
    elif leaf.not_after < now:
        yield Finding(NAME, "fail", summary, renew_command)
    elif facts.renew_at is None:
        yield Finding(NAME, "ok", summary)
    elif facts.renew_at <= now:
        yield Finding(NAME, "ok", f"{summary}, due for renewal")
    else:
        yield Finding(NAME, "ok", f"{summary}, renews in {format_duration(facts.renew_at - now)}")


def _read_live_certificate_status(
    live: Path, membership: Membership, node: DoctorContext
) -> LiveCertificateStatus:
    certificate = x509.load_pem_x509_certificate((live / "cert.pem").read_bytes())
    own = node.status.own if node.status else None
    return LiveCertificateStatus(
        leaf=certificates.summarize_certificate(certificate),
        renew_at=own.renew_at if own else None,
        mismatched_keys=tuple(
            name
            for name in ("key.pem", "combined.pem")
            if not _key_matches_certificate(live / name, certificate)
        ),
        chain_error=_find_chain_error(certificate, live / "chain.pem", membership),
    )


def _key_matches_certificate(file: Path, certificate: x509.Certificate) -> bool:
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
