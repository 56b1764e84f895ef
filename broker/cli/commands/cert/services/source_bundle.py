"""Explain how to use a certificate whose intermediates are in a separate file."""

import shlex
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from broker.common.certfiles import chain_check
from broker.common.clock import wall_clock_s
from broker.common.deploy import reader_process, source_files
from broker.common.deploy.messages import Source
from broker.common.deploy.source_certificate import SourceCertificate, load_roots
from broker.common.errors import FileRejectedError

_SUFFIXES = frozenset({".pem", ".crt", ".cer", ".ca", ".ca-bundle", ".bundle", ".chain"})
_FILES_MAX = 32


def require_whole_chain(source: Source, certificate: SourceCertificate) -> None:
    """Raise `FileRejectedError`, with the line that joins the files, if a bundle is missing."""
    roots = load_roots(source)
    now = wall_clock_s()
    problem = chain_check.find_chain_problem(certificate.chain, roots, now) if roots else None
    if problem is None or certificate.stored_key:
        return
    detail = f"clients would reject {source.certificate}, because {problem.detail}"
    bundle = ""
    for path, others in _iter_neighbors(Path(source.certificate)):
        if others[0] == certificate.chain[0]:
            if not chain_check.find_chain_problem(others, roots, now):
                raise FileRejectedError(detail, hint=f"use --from {shlex.quote(path)}")
        elif not chain_check.find_chain_problem((*certificate.chain, *others), roots, now):
            bundle = bundle or path
    if bundle:
        raise FileRejectedError(detail, hint=_describe_join(source, bundle))
    if problem.kind in {"missing_intermediate", "unknown_issuer"} and len(certificate.chain) == 1:
        hint = "give the file with the whole chain, or with --from-ca a private root; if the "
        hint += f"intermediates are in a file BUNDLE, {_describe_join(source, 'BUNDLE')}"
        raise FileRejectedError(detail, hint=hint)


def _describe_join(source: Source, bundle: str) -> str:
    joined = f"{source.certificate}.fullchain"
    options = shlex.join(("--from", joined, "--from-key", source.key))
    # Unlike cat, this also takes DER, and leaves out a key in the certificate's file.
    leaf = shlex.join(("openssl", "x509", "-in", source.certificate))
    return (
        f"use {options}, and write that file now and after each renewal with: "
        f"({leaf}; cat {shlex.quote(bundle)}) > {shlex.quote(joined)}"
    )


def _iter_neighbors(certificate: Path) -> Iterator[tuple[str, tuple[bytes, ...]]]:
    """Yield the chain of each PEM file beside `certificate` that has no key."""
    for path in reader_process.call(certificate, lambda: _list_candidates(certificate), list[str]):
        try:
            content = source_files.read_bytes(path)
            contents = source_files.parse(content, path)
        except reader_process.StalledError:
            return
        except FileRejectedError:
            continue
        if contents.certificates and b"-----BEGIN CERTIFICATE" in content and not contents.keys:
            yield path, contents.certificates


def _list_candidates(certificate: Path) -> list[str]:
    with suppress(OSError):
        files = (f for f in certificate.parent.iterdir() if f.suffix in _SUFFIXES)
        names = (str(file) for file in files if file != certificate and file.name.isprintable())
        return sorted(islice(names, _FILES_MAX))
    return []
