"""Choose one certificate from the `acme.json` of Traefik 2 or 3.

The file has the keys of every site and ACME account. The accounts are never decoded, and no error
quotes the file.
"""

import base64
from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec

from broker.common.certfiles import chain_check, loader
from broker.common.certfiles.x509_fields import PARSE_ERRORS, load_third_party_certificate
from broker.common.deploy.source_certificate import SourceCertificate, is_covered
from broker.common.errors import FileRejectedError
from broker.common.text import abbreviate_list
from broker.common.units import DAY_S
from broker.wire.base import RedactedRepr

FILE_BYTES_MAX = 16 << 20
"""Leaves room for over a thousand sites with Traefik's default of RSA 4096."""
_MATCHES_MAX = 32
"""Bounds the chains to verify."""
_NAMES_SHOWN = 20
_WAIT_HINT = "Traefik saves a certificate once a router with a certResolver has obtained it"


class _Entry(RedactedRepr, msgspec.Struct, frozen=True):
    """A chain and its key, each as PEM in base64."""

    certificate: str | None = None
    key: str | None = None


class _Resolver(msgspec.Struct, frozen=True, rename="pascal"):
    certificates: tuple[_Entry | None, ...] | None = None


def is_store(content: bytes, path: str) -> bool:
    """Return whether a file is meant as one. Traefik creates it empty, and rewrites it in place."""
    text = content.lstrip()
    return text.startswith(b"{") and b"-----BEGIN" not in text if text else path.endswith(".json")


def choose(
    content: bytes, path: str, names: Sequence[str], roots: Sequence[bytes], now: int
) -> SourceCertificate:
    """Return the best certificate that has any of `names`, or without names, that of the only site.

    Raises:
        FileRejectedError: The file is damaged, or has no such certificate.
    """
    found = list(_iter_certificates(_decode(content, path), path))
    if not found:
        raise FileRejectedError(f"{path} has no certificate yet", hint=_WAIT_HINT)
    offered = abbreviate_list(sorted({name for one in found for name in one.names}), _NAMES_SHOWN)
    if not names and len({frozenset(one.names) for one in found}) > 1:
        raise FileRejectedError(
            f"{path} has the certificates of several sites",
            hint=f"choose with --name from {offered}",
        )
    names = names or found[0].names
    matches = [one for one in found if any(is_covered(name, one.names) for name in names)]
    if not matches:
        raise FileRejectedError(
            f"{path} has no certificate for {abbreviate_list(list(names))}",
            hint=f"{_WAIT_HINT}; so far it has {offered}",
        )
    return max(matches[-_MATCHES_MAX:], key=lambda one: _rank(one, names, roots, now))


def _decode(content: bytes, path: str) -> list[_Entry]:
    if not content.strip():
        raise FileRejectedError(f"{path} is empty", hint=_WAIT_HINT)
    if len(content) > FILE_BYTES_MAX:
        raise FileRejectedError(f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB")
    try:
        resolvers = msgspec.json.decode(content, type=dict[str, _Resolver | None])
    except msgspec.ValidationError:
        raise FileRejectedError(
            f"{path} is JSON, but not the acme.json of Traefik 2 or 3",
            hint="give the file with the certificate and its intermediates",
        ) from None
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise FileRejectedError(
            f"{path} is incomplete or damaged JSON",
            hint="if that lasts, check Traefik's log and the free space on that disk",
        ) from None
    lists = (one.certificates or () for one in resolvers.values() if one)
    return [entry for entries in lists for entry in entries if entry]


def _iter_certificates(entries: list[_Entry], path: str) -> Iterator[SourceCertificate]:
    """Skip a damaged entry, which may be another site's."""
    for entry in entries:
        with suppress(FileRejectedError, *PARSE_ERRORS):
            contents = loader.load_pki_file(base64.b64decode(entry.certificate or ""), path)
            if key_file := base64.b64decode(entry.key or ""):
                yield SourceCertificate.from_chain(contents.chain(), key_file)


def _rank(
    certificate: SourceCertificate, names: Sequence[str], roots: Sequence[bytes], now: int
) -> tuple[int, ...]:
    """Order the matches. The file keeps those of staging servers and of removed resolvers too.

    A site's own certificate beats a wildcard, whose key is worth more, for as long as Traefik
    renews it. Traefik does that when about a third of the lifetime is left.
    """
    leaf = load_third_party_certificate(certificate.chain[0])
    not_after = int(leaf.not_valid_after_utc.timestamp())
    lifetime_s = not_after - int(leaf.not_valid_before_utc.timestamp())
    is_trusted = bool(roots) and not chain_check.find_chain_problem(certificate.chain, roots, now)
    is_lasting = not_after - now > min(DAY_S, lifetime_s // 10)
    is_renewed = not_after - now > lifetime_s // 4
    covered = sum(is_covered(name, certificate.names) for name in names)
    exact = sum(name in certificate.names for name in names) if is_renewed else -1
    return (is_trusted, is_lasting, covered, exact, not_after)
