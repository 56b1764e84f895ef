"""A sample backup header and its keys."""

import hashlib

from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.rules.pki.backup_format import (
    VERSION,
    BackupHeader,
    encrypt_backup_content_key,
    make_backup_key_hpke_context,
)
from broker.server.rules.pki.recovery_kit import derive_recovery_public_key

SECRET, KEY = bytes(range(32)), bytes(32)


def make_backup_header() -> BackupHeader:
    """Return a backup header whose content key is encrypted to the recovery secret `SECRET`."""
    blank = BackupHeader(
        version=VERSION,
        mesh_id="aa",
        mesh_name="home",
        pin="bb",
        host="atlas",
        created_at=UnixSeconds(1),
        term=1,
        sequence=7,
        head_hash="cc",
        recipient=derive_recovery_public_key(SECRET),
        sealed_key=b"",
        body_bytes=0,
        digest=hashlib.sha256(b"").hexdigest(),
        root=b"",
        issuing=b"",
    )
    return replace(
        blank,
        sealed_key=encrypt_backup_content_key(
            KEY, blank.recipient, make_backup_key_hpke_context(blank)
        ),
    )
