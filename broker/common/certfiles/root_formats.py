"""The files in which devices install a root certificate: PEM, DER and an Apple profile."""

import hashlib
import plistlib
import ssl
import uuid
from typing import Literal

import msgspec

RootFormat = Literal["pem", "der", "mobileconfig"]
ROOT_FILES: dict[str, RootFormat] = {
    "root.pem": "pem",
    "root.crt": "der",
    "root.mobileconfig": "mobileconfig",
}
"""The name under which each format is downloaded."""
MEDIA_TYPES: dict[RootFormat, str] = {
    "pem": "application/x-pem-file",
    "der": "application/x-x509-ca-cert",
    "mobileconfig": "application/x-apple-aspen-config",
}


class RootFingerprints(msgspec.Struct, frozen=True):
    """A certificate's fingerprints in hex. Windows shows only SHA-1, as the thumbprint."""

    sha256: str
    sha1: str


def compute_root_fingerprints(root: bytes) -> RootFingerprints:
    """Return the fingerprints of a DER certificate."""
    sha1 = hashlib.sha1(root, usedforsecurity=False)
    return RootFingerprints(hashlib.sha256(root).hexdigest(), sha1.hexdigest())


def encode_root_certificate(root: bytes, form: RootFormat, mesh_name: str) -> bytes:
    """Return a DER root certificate in the given format."""
    if form == "mobileconfig":
        return _build_apple_profile(root, mesh_name)
    return ssl.DER_cert_to_PEM_cert(root).encode() if form == "pem" else root


def _build_apple_profile(root: bytes, mesh_name: str) -> bytes:
    """Return an Apple configuration profile that installs the root certificate.

    Its UUIDs are derived from the root fingerprint, so reinstalling replaces the existing profile.
    See Apple's "Configuration Profile Reference", payload com.apple.security.root.
    """
    pin = hashlib.sha256(root).hexdigest()
    inner, outer = (uuid.uuid5(uuid.NAMESPACE_OID, part + pin) for part in ("root", "all"))
    name = f"{mesh_name} (certmesh)"
    payload = {
        "PayloadType": "com.apple.security.root",
        "PayloadVersion": 1,
        "PayloadIdentifier": f"certmesh.root.{inner}",
        "PayloadUUID": str(inner).upper(),
        "PayloadDisplayName": name,
        "PayloadContent": root,
    }
    profile = {
        "PayloadType": "Configuration",
        "PayloadVersion": 1,
        "PayloadIdentifier": f"certmesh.{outer}",
        "PayloadUUID": str(outer).upper(),
        "PayloadDisplayName": name,
        "PayloadDescription": "Makes this device trust certificates issued by the mesh CA.",
        "PayloadContent": [payload],
    }
    return plistlib.dumps(profile)
