"""Read and check the certificate and key that another program on this host renews.

A pair is accepted only if the key matches, and the chain is valid under the service's roots. That
excludes half-written files and staging certificates. The renewal worker then compares it with the
deployed pair.
"""

from typing import NamedTuple

from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
)

from broker.common.certfiles import chain_check
from broker.common.certfiles.x509_fields import load_third_party_certificate
from broker.common.clock import wall_clock_s
from broker.common.deploy import source_files
from broker.common.deploy.messages import Source
from broker.common.deploy.source_certificate import load_roots
from broker.common.deploy.source_faults import RENEW_ADVICE, SourceRefusedError
from broker.common.errors import FileRejectedError

CHAIN_BYTES_MAX = 32_768
"""Keeps the root helper's reply within its limit."""
_CHAIN_HINTS = {
    "missing_intermediate": "use the file with the whole chain, such as fullchain.pem; "
    "if a private root signed it directly, give that root with --from-ca",
    "unknown_root": "if it is from a staging server, get one from the production server; "
    "for a private root, give its file with --from-ca",
    "unknown_issuer": "use the file with the whole chain, from a CA that is not a staging server; "
    "for a private root, give its file with --from-ca",
    "wrong_intermediate": "put the certificate's own intermediates in the file",
    "validity": f"check this host's clock; if that is right, {RENEW_ADVICE}",
}


class Pair(NamedTuple):
    """A PKCS #8 key, and its certificate followed by the intermediates, in PEM."""

    key: bytes
    fullchain: bytes
    names: tuple[str, ...]
    not_before: int
    not_after: int


def read(source: Source) -> Pair:
    """Return the pair that the files have now.

    Raises:
        FileRejectedError: The pair is not acceptable. The error quotes nothing from the key file.
    """
    offered = source_files.read_certificate(source)
    chain = offered.chain
    certificates = [load_third_party_certificate(der) for der in chain]
    fullchain = b"".join(one.public_bytes(Encoding.PEM) for one in certificates)
    if len(fullchain) > CHAIN_BYTES_MAX:
        raise FileRejectedError(f"{source.certificate} has over {CHAIN_BYTES_MAX >> 10} KiB of PEM")
    _require_trusted(source, chain)
    names = offered.names
    key = load_der_private_key(source_files.read_key(source, offered), None)
    if key.public_key() != certificates[0].public_key():
        raise SourceRefusedError(
            "key_mismatch",
            f"the key in {source.key} does not match {source.certificate}",
            hint="put the certificate's own key in that file, or have both files written again",
        )
    return Pair(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        fullchain,
        names,
        int(certificates[0].not_valid_before_utc.timestamp()),
        int(certificates[0].not_valid_after_utc.timestamp()),
    )


def _require_trusted(source: Source, chain: tuple[bytes, ...]) -> None:
    path = source.certificate
    if not (roots := load_roots(source)):
        raise FileRejectedError(
            f"this host has no trusted roots to check {path} with",
            hint="install the package ca-certificates",
        )
    problem = chain_check.find_chain_problem(chain, roots, wall_clock_s())
    if not problem:
        return
    if source.ca and problem.kind in {"missing_intermediate", "unknown_root", "unknown_issuer"}:
        raise SourceRefusedError(
            "untrusted",
            f"{path} does not lead to the root that {source.ca} had when it was given",
            hint="if that root has changed, give it again with cert edit --from-ca; "
            "otherwise use the file with the whole chain",
        )
    raise SourceRefusedError(
        "expired" if problem.kind == "validity" else "untrusted",
        f"clients would reject {path}, because {problem.detail}",
        hint=_CHAIN_HINTS.get(problem.kind, "get a certificate that clients accept"),
    )
