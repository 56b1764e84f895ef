"""Read and parse the files of a source. `source` decides whether to accept what they have.

Each function raises `FileRejectedError`, which quotes nothing from a key, and gives up on a mount
that does not answer.
"""

import os
import pwd
import shlex
from functools import partial
from pathlib import Path

from broker.common.certfiles import loader
from broker.common.certfiles.contents import PasswordNeededError, PKIFileContents
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.clock import wall_clock_s
from broker.common.deploy import reader_process, traefik_store
from broker.common.deploy.messages import Source
from broker.common.deploy.source_certificate import SourceCertificate, load_roots
from broker.common.deploy.source_faults import SourceRefusedError
from broker.common.errors import FileRejectedError
from broker.common.runtime import unsafe_dirs


def read_certificate(source: Source) -> SourceCertificate:
    """Return the source's certificate. If its file has several sites, its names choose one."""
    path = source.certificate
    content = read_bytes(path)
    if traefik_store.is_store(content, path):
        return traefik_store.choose(content, path, source.names, load_roots(source), wall_clock_s())
    try:
        return SourceCertificate.from_chain(parse(content, path).chain())
    except PARSE_ERRORS:
        raise FileRejectedError(f"{path} is damaged") from None


def read_key(source: Source, certificate: SourceCertificate) -> bytes:
    """Return the certificate's key as PKCS #8 in DER."""
    try:
        return parse(certificate.stored_key or read_bytes(source.key), source.key).key()
    except PasswordNeededError:
        raise FileRejectedError(
            f"the key in {source.key} is encrypted",
            hint="have its program save it without a password",
        ) from None


def read_bytes(path: str) -> bytes:
    return reader_process.call(path, lambda: _read(path), bytes)


def require_readable_after_renewal(source: Source) -> None:
    """Refuse links that work now, but would not once root has written the next pair."""
    for path in (source.certificate, source.key):
        reader_process.call(path, partial(_check_links, path), type(None))


def parse(content: bytes, path: str) -> PKIFileContents:
    try:
        contents = loader.load_pki_file(content, path)
    except PARSE_ERRORS:
        raise FileRejectedError(f"{path} is damaged") from None
    if contents.is_encrypted:
        converted = shlex.quote(f"{path}.pem")
        raise FileRejectedError(
            f"{path} is a PKCS #12 file with a password",
            hint=f"use --from {converted}, and write that file now and after each renewal (an old "
            "export also needs -legacy) with: "
            f"(umask 077; openssl pkcs12 -in {shlex.quote(path)} -nodes -out {converted})",
        )
    return contents


def _read(path: str) -> bytes:
    try:
        return unsafe_dirs.read_file_through_symlinks(Path(path), traefik_store.FILE_BYTES_MAX + 1)
    except OSError as error:
        raise _explain(path, error) from None


def _check_links(path: str) -> None:
    try:
        unsafe_dirs.check_links_for_next_file(Path(path))
    except unsafe_dirs.ForeignLinkError as error:
        raise _explain_link(f"cannot read {path} after a renewal", error) from None


def _explain(path: str, error: OSError) -> FileRejectedError:
    if isinstance(error, unsafe_dirs.ForeignLinkError):
        return _explain_link(f"cannot read {path}", error)
    detail = f"cannot read {path}: {error.strerror or error}"
    if isinstance(error, FileNotFoundError) and os.path.islink(path):  # noqa: PTH114 (never raises)
        hint = (
            "it is a symlink whose target is not on this host; if a container made it, give the "
            "host's path of the target"
        )
        return SourceRefusedError("missing", detail, hint=hint)
    if isinstance(error, FileNotFoundError):
        hint = "restore the file, or mount its file system; if it has moved, use cert edit --from"
        return SourceRefusedError("missing", detail, hint=hint)
    return FileRejectedError(detail, hint="check the file's type, its permissions and its mount")


def _explain_link(failure: str, error: unsafe_dirs.ForeignLinkError) -> SourceRefusedError:
    directory = shlex.quote(str(error.file.parent))
    users = " and ".join(map(_get_user_name, sorted(error.linkers)))
    if not users:
        cause = f"{error.file} has several hard links, and may be another user's link"
        hint = "replace that file with a copy of itself, if it is the right one"
    elif len(error.linkers) > 1:
        cause = f"it leads through links of several users, {users}"
        hint = f"give the links, their directories and {directory} to one user, with chown -h"
    else:
        cause = f"another user's link leads to {directory}, which does not belong to {users}"
        hint = f"if {users} may have every key in it, run sudo chown {users} {directory}"
    return SourceRefusedError("unsafe_link", f"{failure}: {cause}", hint=hint)


def _get_user_name(uid: int) -> str:
    try:
        return shlex.quote(pwd.getpwuid(uid).pw_name)
    except KeyError:
        return str(uid)
