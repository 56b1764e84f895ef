"""The certificate that a source offers, and the names and roots that it is checked against.

Every node preloads this module, so it must not import the parsers of `source_files`.
"""

from collections.abc import Sequence

import msgspec

from broker.common.certfiles import chain_check
from broker.common.certfiles.contents import is_ca_certificate
from broker.common.certfiles.x509_fields import get_sans, load_third_party_certificate
from broker.common.deploy.messages import Source
from broker.common.host import system_roots
from broker.wire.base import RedactedRepr


class SourceCertificate(RedactedRepr, msgspec.Struct, frozen=True):
    """A chain in DER, leaf first, and the leaf's names.

    Attributes:
        stored_key: Its key file, if it was chosen from a file with several sites.
    """

    chain: tuple[bytes, ...]
    names: tuple[str, ...]
    stored_key: bytes = b""

    @classmethod
    def from_chain(cls, chain: tuple[bytes, ...], stored_key: bytes = b"") -> SourceCertificate:
        """Leave out the certificates of unrelated CAs that come before the leaf."""
        start = next((index for index, der in enumerate(chain) if _is_leaf(der)), 0)
        sans = get_sans(load_third_party_certificate(chain[start]))
        names = tuple(dict.fromkeys(name.lower() for name in sans))
        return cls(chain[start:][: chain_check.CHAIN_LENGTH_MAX], names, stored_key)


def load_roots(source: Source) -> tuple[bytes, ...]:
    """Return the DER roots that the source's certificate must lead to, in a file or on a port."""
    return source.roots or system_roots.load()


def is_covered(name: str, names: Sequence[str]) -> bool:
    return name in names or f"*.{name.partition('.')[2]}" in names


def list_covered(wanted: tuple[str, ...], names: tuple[str, ...]) -> tuple[str, ...]:
    lowered = tuple(map(str.lower, names))
    return tuple(name for name in wanted if is_covered(name, lowered))


def list_uncovered(wanted: tuple[str, ...], names: tuple[str, ...]) -> list[str]:
    return [name for name in wanted if not is_covered(name, names)]


def _is_leaf(der: bytes) -> bool:
    certificate = load_third_party_certificate(der)
    return certificate.issuer != certificate.subject and not is_ca_certificate(der)
