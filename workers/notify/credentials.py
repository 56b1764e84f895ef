"""A target's secret and trusted CAs. They are read for every send, so changes need no restart."""

import ssl

from broker.common import path_checks
from broker.common.runtime.paths import Paths
from broker.common.runtime.secret_file import read_secret_file
from broker.common.settings.notify_targets import OPTION_KEYS, NotifyTarget
from workers.notify.message_formats import NotificationSendError
from workers.shared.peers import external_post

UNKNOWN_ISSUER_CODES = frozenset({2, 18, 19, 20, 21})
"""OpenSSL's X509_V_ERR codes for a chain that leads to no trusted root."""
NOT_TRUSTED = "server certificate is not trusted"


def read_secret(target: NotifyTarget, paths: Paths, bytes_min: int = 1) -> bytes:
    """Return the target's secret.

    Raises:
        NotificationSendError: The file is missing, as after a restore on another machine.
        SettingsError: The file is unusable.
    """
    if target.secret_file in target.shared_files:
        return target.shared_files[target.secret_file].rstrip(b"\r\n")
    path = paths.home / target.secret_file
    setting = f"notify.{OPTION_KEYS[target.kind]['secret_file']}"
    if not path_checks.exists(path):
        raise NotificationSendError(
            f"{setting}: {path} is missing; repeat certmesh notify add with --secret-file"
        )
    return read_secret_file(path, setting, bytes_min)


def build_tls_context(target: NotifyTarget, paths: Paths) -> ssl.SSLContext:
    """Return the TLS client context for a target.

    Raises:
        NotificationSendError: The CA file is unusable.
    """
    path = paths.home / target.ca_file if target.ca_file else None
    ca_file = target.shared_files.get(target.ca_file, path)
    try:
        return external_post.build_tls_context(
            paths, ca_file, only_ca_file=target.trusts_only_ca_file
        )
    except OSError as error:
        raise NotificationSendError(
            f"cannot load the CA file {path}: {error}; repeat certmesh notify add with --ca-file"
        ) from None


def describe_certificate_error(target: NotifyTarget, error: ssl.SSLCertVerificationError) -> str:
    """Say why the server's certificate was rejected, with advice if another CA would help."""
    detail = f"{NOT_TRUSTED}: {error.verify_message}"
    if error.verify_code not in UNKNOWN_ISSUER_CODES:
        return detail
    if target.trusts_only_ca_file:
        return (
            f"{detail}; notify.ca_file replaces the system's and the mesh's CAs: unset it, and "
            "give a target its own with notify add --ca-file"
        )
    if "ca_file" in OPTION_KEYS[target.kind]:
        return f"{detail}; make the server send its full chain, or use notify add --ca-file"
    return detail
