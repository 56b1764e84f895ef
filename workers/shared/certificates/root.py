"""Loads the mesh's root certificate and checks that its SHA-256 matches the pin.

During a CA rollover a second root is also trusted. The broker takes it from a signed bundle.
"""

import hmac
import ssl

from broker.common.certfiles.x509_fields import compute_sha256_fingerprint
from broker.common.errors import NoMeshError
from broker.wire.node import Membership


def load_pinned_root_der(membership: Membership) -> bytes:
    """Return the mesh's pinned root certificate in DER.

    Raises:
        NoMeshError: The stored root is damaged or does not match the pin.
    """
    try:
        der = ssl.PEM_cert_to_DER_cert(membership.root_pem)
    except ValueError:
        raise NoMeshError("the stored root certificate is damaged") from None
    if not hmac.compare_digest(compute_sha256_fingerprint(der), membership.pin):
        raise NoMeshError("the stored root certificate does not match the pinned fingerprint")
    return der


def load_trusted_roots(membership: Membership) -> tuple[bytes, ...]:
    """Return all trusted roots in DER, with the pinned root first.

    Raises:
        NoMeshError: A stored root is damaged, or the first does not match the pin.
    """
    try:
        others = [ssl.PEM_cert_to_DER_cert(text) for text in membership.other_roots]
    except ValueError:
        raise NoMeshError("a stored root certificate is damaged") from None
    return (load_pinned_root_der(membership), *others)
